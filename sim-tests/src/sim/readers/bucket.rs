//! An object store with conditional writes, whose requests can fail, lose their reply or arrive late.

use crate::rng::Rng;
use bytes::Bytes;
use holdfast_archive::{Bucket, Error, Location, SharedBucket};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};

enum Request {
    Put {
        name: String,
        bytes: Bytes,
        condition: Option<Option<String>>,
    },
    Delete(Vec<String>),
}

struct State {
    /// The content and the ETag of each object.
    objects: BTreeMap<String, (Bytes, String)>,
    writes: u64,
    /// The requests whose clients have given up.
    in_flight: Vec<Request>,
    fault_rate: f64,
    rng: Rng,
}

impl State {
    fn apply(&mut self, request: Request) -> Option<String> {
        match request {
            Request::Put {
                name,
                bytes,
                condition,
            } => {
                let current = self.objects.get(&name).map(|it| it.1.clone());
                condition.is_none_or(|it| it == current).then(|| {
                    self.writes += 1;
                    self.objects.insert(name, (bytes, self.writes.to_string()));
                    self.writes.to_string()
                })
            }
            Request::Delete(names) => {
                for name in names {
                    self.objects.remove(&name);
                }
                None
            }
        }
    }

    fn receive(&mut self, request: Request) -> Result<Option<String>, Error> {
        if !self.in_flight.is_empty() && self.rng.chance(0.1) {
            let late = self
                .in_flight
                .swap_remove(self.rng.index(self.in_flight.len()));
            self.apply(late);
        }
        if !self.rng.chance(self.fault_rate) {
            return Ok(self.apply(request));
        }
        match self.rng.below(3) {
            0 => {}
            1 => drop(self.apply(request)),
            _ => self.in_flight.push(request),
        }
        Err(Error::Unavailable {
            object: "bucket".into(),
            reason: "a simulated fault".into(),
        })
    }
}

pub struct SimulatedBucket(Mutex<State>);

impl SimulatedBucket {
    pub fn new(mut rng: Rng) -> Arc<SimulatedBucket> {
        Arc::new(SimulatedBucket(Mutex::new(State {
            objects: BTreeMap::new(),
            writes: 0,
            in_flight: Vec::new(),
            fault_rate: *rng.pick(&[0.0, 0.03, 0.15]),
            rng,
        })))
    }

    pub fn location(self: &Arc<Self>) -> Location {
        Location::Simulated(SharedBucket(self.clone()))
    }

    /// Ends the faults, and delivers the requests in flight.
    pub fn heal(&self) {
        let mut state = self.state();
        state.fault_rate = 0.0;
        for request in std::mem::take(&mut state.in_flight) {
            state.apply(request);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("a panic aborts the run")
    }
}

impl fmt::Debug for SimulatedBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bucket")
    }
}

impl Bucket for SimulatedBucket {
    fn get(&self, name: &str) -> Result<(Bytes, String), Error> {
        let found = self.state().objects.get(name).cloned();
        found.ok_or_else(|| Error::Missing(name.into()))
    }

    fn put(
        &self,
        name: &str,
        bytes: Bytes,
        condition: Option<Option<String>>,
    ) -> Result<Option<String>, Error> {
        let name = name.into();
        self.state().receive(Request::Put {
            name,
            bytes,
            condition,
        })
    }

    fn list(&self, prefix: &str) -> Vec<(String, u64)> {
        let state = self.state();
        let objects = state.objects.iter().filter(|it| it.0.starts_with(prefix));
        Vec::from_iter(objects.map(|(name, it)| (name.clone(), it.0.len() as u64)))
    }

    fn delete(&self, names: Vec<String>) -> Result<(), Error> {
        self.state().receive(Request::Delete(names)).map(drop)
    }
}
