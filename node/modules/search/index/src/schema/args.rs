//! A builder for the arguments of `FT.CREATE` and `FT.ALTER`.

use super::VectorOptions;

/// The arguments for the options of an index, or for one of its fields.
#[derive(Debug, Default)]
pub struct Args(pub Vec<Vec<u8>>);

impl Args {
    pub fn push(&mut self, arg: impl AsRef<[u8]>) {
        self.0.push(arg.as_ref().to_vec());
    }

    pub fn flag(&mut self, name: &str, is_set: bool) {
        if is_set {
            self.push(name);
        }
    }

    pub fn pair(&mut self, name: &str, value: impl AsRef<[u8]>) {
        self.push(name);
        self.push(value);
    }

    pub fn number(&mut self, name: &str, value: impl ToString) {
        self.pair(name, value.to_string());
    }

    pub fn option(&mut self, name: &str, value: Option<impl AsRef<[u8]>>) {
        if let Some(value) = value {
            self.pair(name, value);
        }
    }

    /// Adds `name`, the number of values, and the values.
    pub fn list(&mut self, name: &str, values: &[Vec<u8>]) {
        self.number(name, values.len());
        self.0.extend_from_slice(values);
    }

    /// Adds an option whose value is stored as an index into `names`. An unknown value is kept as a
    /// number, so that validation rejects this index instead of the whole record.
    pub fn choice(&mut self, name: &str, value: u64, names: &[&str]) {
        match usize::try_from(value).ok().and_then(|at| names.get(at)) {
            Some(value) => self.pair(name, value),
            None => self.number(name, value),
        }
    }

    /// Adds the parameters of an HNSW graph, reduced to Holdfast's limits.
    pub fn graph(&mut self, links: u64, ef_construction: u64, ef_runtime: u64) {
        self.number("M", links.min(VectorOptions::LINKS_MAX));
        self.number(
            "EF_CONSTRUCTION",
            ef_construction.min(VectorOptions::EF_CONSTRUCTION_MAX),
        );
        self.number("EF_RUNTIME", ef_runtime);
    }
}
