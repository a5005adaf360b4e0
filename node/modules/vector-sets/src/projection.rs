//! `REDUCE`: the projection matrix that reduces the dimension of client vectors.

use std::sync::Arc;

/// Maximum number of matrix entries. The whole matrix is stored in files and multiplied with every
/// vector.
pub const MATRIX_MAX: usize = 1 << 24;

#[derive(Clone, Debug)]
pub struct Projection {
    /// The dimension of the vectors that clients send.
    pub input_dims: usize,
    /// The matrix in row-major order, with one row per output dimension.
    pub matrix: Arc<Vec<f32>>,
}

impl Projection {
    /// Builds the projection from the leading rows and columns of a Sylvester Hadamard matrix, as
    /// Redis does.
    pub fn new(input_dims: usize, dims: usize) -> Projection {
        let size = (1.0 / (input_dims as f64).sqrt()) as f32;
        let mut matrix = Vec::with_capacity(input_dims * dims);
        for row in 0..dims {
            let parities = (0..input_dims).map(|column| (row & column).count_ones() % 2);
            matrix.extend(parities.map(|parity| if parity == 0 { size } else { -size }));
        }
        Projection {
            input_dims,
            matrix: Arc::new(matrix),
        }
    }

    pub fn apply(&self, vector: &[f32]) -> Vec<f32> {
        let product = |row: &[f32]| row.iter().zip(vector).fold(0.0, |sum, (a, b)| sum + a * b);
        self.matrix.chunks(self.input_dims).map(product).collect()
    }
}

holdfast_heap::relocate!(Projection { matrix });
