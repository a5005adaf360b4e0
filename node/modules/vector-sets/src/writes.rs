//! Write commands: `VADD`, `VREM` and `VSETATTR`.

use holdfast_engine::{Call, CmdError, CmdResult, DONE, Engine, EventClass};

use crate::args::{self, INVALID_VECTOR, reply_flag};
use crate::code::{Code, Coding, DIMS_MAX, Quantization, float_bytes};
use crate::projection::{MATRIX_MAX, Projection};
use crate::set::{M_DEFAULT, M_RANGE, VectorSet};

const EFFORT_DEFAULT: usize = 200;

/// The arguments of `VADD`.
struct VaddArgs<'a> {
    reduce: Option<usize>,
    vector: Vec<f32>,
    name: &'a [u8],
    quantization: Quantization,
    effort: usize,
    attributes: Option<&'a [u8]>,
    m: usize,
}

impl<'a> VaddArgs<'a> {
    fn parse(call: &Call<'a>) -> Result<VaddArgs<'a>, CmdError> {
        let reduce = match call.arg_is(2, "REDUCE") {
            true => Some(args::number(call, 3, 1..=DIMS_MAX, INVALID_VECTOR)?),
            false => None,
        };
        let (vector, mut at) = args::vector(call, if reduce.is_some() { 4 } else { 2 })?;
        let mut it = VaddArgs {
            reduce,
            vector,
            name: call
                .argv
                .get(at)
                .ok_or_else(|| CmdError::wrong_arity("vadd"))?,
            quantization: Quantization::Int8,
            effort: EFFORT_DEFAULT,
            attributes: None,
            m: M_DEFAULT,
        };
        at += 1;
        while at < call.argv.len() {
            let has_value = |option| call.arg_is(at, option) && at + 1 < call.argv.len();
            let mut quantizations = Quantization::ALL.into_iter();
            if let Some(named) = quantizations.find(|it| call.arg_is(at, it.option())) {
                it.quantization = named;
            } else if has_value("EF") {
                at += 1;
                it.effort = args::effort(call, at)?;
            } else if has_value("M") {
                at += 1;
                it.m = args::number(call, at, M_RANGE, CmdError::Static("ERR invalid M"))?;
            } else if has_value("SETATTR") {
                at += 1;
                it.attributes = Some(call.arg(at));
            } else if !call.arg_is(at, "CAS") {
                return Err(CmdError::Static("ERR invalid option after element"));
            }
            at += 1;
        }
        Ok(it)
    }

    /// Creates the empty set that this `VADD` would add to.
    fn new_set(&self) -> Result<VectorSet, CmdError> {
        let input_dims = self.vector.len();
        let projection = match self.reduce {
            Some(dims) if dims > input_dims => return Err(INVALID_VECTOR),
            Some(dims) if dims.saturating_mul(input_dims) > MATRIX_MAX => {
                return Err(CmdError::text(format!(
                    "ERR the projection would have more than {MATRIX_MAX} numbers"
                )));
            }
            Some(dims) => Some(Projection::new(input_dims, dims)),
            None => None,
        };
        let coding = Coding {
            quantization: self.quantization,
            dims: self.reduce.unwrap_or(input_dims),
        };
        Ok(VectorSet::new(coding, self.m, projection))
    }

    /// Checks that the options match the set, and encodes the vector for it.
    fn code_for(&self, set: &VectorSet) -> Result<Code<'static>, CmdError> {
        let refuse = |text| Err(CmdError::Static(text));
        let Coding { quantization, dims } = set.coding;
        if self.quantization != quantization {
            return refuse("ERR asked quantization mismatch with existing vector set");
        }
        if self.m != set.m {
            return refuse("ERR asked M value mismatch with existing vector set");
        }
        let code = match &set.projection {
            Some(projection) if self.reduce == Some(dims) => {
                set.coding.encode(&args::project(projection, &self.vector)?)
            }
            None if self.vector.len() == dims && self.reduce.is_some() => {
                return refuse("ERR cannot add projection to existing set without projection");
            }
            None if self.vector.len() == dims => set.coding.encode(&self.vector),
            _ => return Err(args::other_dims(self.vector.len(), dims)),
        };
        code.ok_or(INVALID_VECTOR)
    }

    /// Adds the element. Returns whether it is new.
    fn add_to(&self, set: &mut VectorSet, code: &Code<'_>) -> bool {
        // The name determines the element's level in the graph, so that all nodes agree on it.
        let hash = holdfast_engine::sha1::sha1(self.name);
        let chance = u64::from_le_bytes(std::array::from_fn(|i| hash[i]));
        let is_new = set.insert(self.name, code, self.effort, chance);
        if let Some(attributes) = self.attributes {
            set.set_attributes(self.name, attributes);
        }
        is_new
    }

    /// Propagates the command with the vector in `FP32` form, which is shorter than text and needs
    /// no parsing.
    fn propagate(&self, call: &mut Call<'_>) {
        let reduce = self.reduce.map(|dims| dims.to_string());
        let (effort, m) = (self.effort.to_string(), self.m.to_string());
        let vector = float_bytes(&self.vector);
        let mut words: Vec<&[u8]> = vec![b"VADD", call.arg(1)];
        if let Some(dims) = &reduce {
            words.extend([b"REDUCE", dims.as_bytes()]);
        }
        let quantization = self.quantization.option().as_bytes();
        words.extend([b"FP32", &vector[..], self.name, quantization]);
        if self.effort != EFFORT_DEFAULT {
            words.extend([b"EF", effort.as_bytes()]);
        }
        if let Some(attributes) = self.attributes {
            words.extend([b"SETATTR", attributes]);
        }
        if self.m != M_DEFAULT {
            words.extend([b"M", m.as_bytes()]);
        }
        call.rewrite(&words);
    }
}

pub fn vadd(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, addition) = (call.arg(1), VaddArgs::parse(call)?);
    let is_new = match engine.write::<VectorSet>(call, key)? {
        Some(set) => {
            let code = addition.code_for(set)?;
            call.check_room(set.graph().growth())?;
            addition.add_to(set, &code)
        }
        None => {
            let projection = addition.reduce.unwrap_or(0) * addition.vector.len();
            call.check_room(projection.min(MATRIX_MAX) * size_of::<f32>())?;
            let set = addition.new_set()?;
            let code = addition.code_for(&set)?;
            let set = engine.write_or_create(call, key, || set)?;
            addition.add_to(set, &code)
        }
    };
    addition.propagate(call);
    call.notify(EventClass::MODULE, "vadd", key);
    call.modified(key, 1);
    reply_flag(call, is_new);
    DONE
}

pub fn vrem(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, name) = (call.arg(1), call.arg(2));
    let set = engine.write::<VectorSet>(call, key)?;
    let left = set.and_then(|set| set.remove(name).then(|| set.len()));
    if let Some(left) = left {
        call.notify(EventClass::MODULE, "vrem", key);
        if left == 0 {
            engine.delete(call, key);
            call.notify_del(key);
        }
        call.modified(key, 1);
    }
    reply_flag(call, left.is_some());
    DONE
}

pub fn vsetattr(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, name, attributes) = (call.arg(1), call.arg(2), call.arg(3));
    let set = engine.write::<VectorSet>(call, key)?;
    let is_there = set.is_some_and(|set| set.set_attributes(name, attributes));
    if is_there {
        call.notify(EventClass::MODULE, "vsetattr", key);
        call.modified(key, 1);
    }
    reply_flag(call, is_there);
    DONE
}
