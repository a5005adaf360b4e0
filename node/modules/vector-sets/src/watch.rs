//! Records which elements of a set change while a search is paused.
//!
//! The mutexes only make the values `Send`. One thread uses them, and only while a search is paused.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

type Changed = Mutex<BTreeSet<u32>>;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Collects the node ids of the elements that are added, removed or modified.
pub struct Watch(Arc<Changed>);

impl Watch {
    pub fn take_changed(&self) -> BTreeSet<u32> {
        std::mem::take(&mut lock(&self.0))
    }
}

/// The watches of one set. A copy has none, so a watch also identifies its set.
#[derive(Debug, Default)]
pub struct Watches(Mutex<Vec<Weak<Changed>>>);

impl Clone for Watches {
    fn clone(&self) -> Watches {
        Watches::default()
    }
}

impl Watches {
    pub fn add(&self) -> Watch {
        let (watch, mut all) = (Arc::default(), lock(&self.0));
        all.retain(|it| it.strong_count() > 0);
        all.push(Arc::downgrade(&watch));
        Watch(watch)
    }

    pub fn contains(&self, watch: &Watch) -> bool {
        let all = lock(&self.0);
        all.iter().any(|it| it.as_ptr() == Arc::as_ptr(&watch.0))
    }

    pub fn on_change(&mut self, place: u32) {
        let all = self.0.get_mut().unwrap_or_else(PoisonError::into_inner);
        for changed in all.iter().filter_map(Weak::upgrade) {
            lock(&changed).insert(place);
        }
    }
}
