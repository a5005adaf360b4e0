//! Reads and writes the configuration, password and ACL files on another thread.
//!
//! Requests are collected in a [`Batch`] while the previous one runs, so a stalled volume costs one
//! thread, and the latest text of each file. A batch first writes and then reads. The executor sees
//! only the [`Contents`] that were read last; [`super::file_waits`] makes commands wait for them.

use super::config_command::note_rewritten;
use super::file_waits::{self, Waiter};
use super::files::{discard_superseded_edits, note_saved_users};
use crate::acl::read_acl_file;
use crate::connection::ConnId;
use crate::core::Core;
use crate::core::host::Host;
use crate::executor::Executor;
use crate::mailbox::Request;
use crate::settings::{Map, Parts, lock};
use holdfast_config::Config;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use tokio::sync::oneshot;

/// What to read. Nothing else is opened, because it may be a pipe.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Reads {
    /// The text of the main configuration file.
    pub main: bool,
    pub acl: bool,
    /// The configuration that a restart would read.
    pub config: bool,
}

impl Reads {
    /// Returns what a node needs for its record of the files. A plain node keeps none.
    pub fn for_record(ex: &Executor) -> Reads {
        let config = ex.shared_settings.feed.is_some() && crate::config::has_files(&ex.core.config);
        let acl = config && !ex.core.config.get("aclfile").is_empty();
        Reads {
            main: false,
            acl,
            config,
        }
    }

    pub fn for_rewrite(ex: &Executor) -> Reads {
        Reads {
            main: true,
            ..Reads::for_record(ex)
        }
    }

    pub fn add(&mut self, other: Reads) {
        self.main |= other.main;
        self.acl |= other.acl;
        self.config |= other.config;
    }
}

/// The results of [`Reads`].
#[derive(Default)]
pub(super) struct Contents {
    main: Option<Result<String, String>>,
    pub acl: Option<Result<Vec<u8>, String>>,
    /// Also `None` if a file is invalid or cannot be read twice, such as a pipe.
    pub config: Option<Config>,
}

impl Contents {
    pub fn main(&self, core: &Core) -> Result<String, String> {
        (self.main.clone()).unwrap_or_else(|| read_main_file(&*core.host, &core.config))
    }

    /// Returns the ACL file. At startup, no batch has run yet, and this reads it.
    pub fn acl(&self, core: &Core) -> Result<Vec<u8>, String> {
        (self.acl.clone()).unwrap_or_else(|| read_acl_file(&*core.host, &core.config))
    }
}

fn read_main_file(host: &dyn Host, config: &Config) -> Result<String, String> {
    let path = config
        .file()
        .ok_or("The server is running without a config file")?;
    match host.read_file(path) {
        Ok(file) => Ok(String::from_utf8_lossy(&holdfast_config::plain_text(&file)?).into_owned()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(e) => Err(e.to_string()),
    }
}

/// A file that commands write.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    Acl,
    Main,
}

/// The new text of a file, and the state that it describes.
pub(super) struct Write {
    pub text: Vec<u8>,
    pub config: Config,
    pub values: Map,
    /// The text on which a postponed rewrite builds. The write fails if the file has another.
    pub base: Option<String>,
}

pub(super) type Written = BTreeMap<Target, io::Result<()>>;

#[derive(Default)]
pub(super) struct Batch {
    pub writes: BTreeMap<Target, Write>,
    pub reads: Reads,
    /// The values that have changed since the previous batch began.
    pub superseded: BTreeMap<Vec<u8>, Parts>,
    /// Dropped when the batch has finished.
    pub observers: Vec<oneshot::Sender<()>>,
}

impl Batch {
    fn run(&self, host: &dyn Host, config: &Config) -> (Written, Contents) {
        let write = |(target, write): (&Target, &Write)| {
            if write.base.is_some() && write.base != read_main_file(host, config).ok() {
                let reason = "The file has changed meanwhile. Repeat the command";
                return (*target, Err(io::Error::other(reason)));
            }
            let path = match target {
                Target::Acl => config.home_path(config.get("aclfile")),
                Target::Main => config.file().map(Into::into).unwrap_or_default(),
            };
            (*target, host.replace_file(&path, &write.text))
        };
        let (written, reads) = (self.writes.iter().map(write).collect(), self.reads);
        let reread = || crate::config::reread(config)?.ok();
        let contents = Contents {
            main: reads.main.then(|| read_main_file(host, config)),
            acl: reads.acl.then(|| read_acl_file(host, config)),
            config: reads.config.then(reread).flatten(),
        };
        (written, contents)
    }

    fn finish(self, ex: &mut Executor, (written, new): (Written, Contents)) -> Written {
        let is_written = |target| written.get(&target).is_some_and(Result::is_ok);
        let shared = &mut ex.shared_settings;
        let before = is_written(Target::Main)
            .then(|| shared.read_files(&ex.core))
            .flatten();
        let old = &mut shared.io.contents;
        old.main = new.main.or(old.main.take());
        old.acl = new.acl.or(old.acl.take());
        if self.reads.config {
            old.config = new.config;
        }
        for (target, write) in self.writes.iter().filter(|it| is_written(*it.0)) {
            match target {
                Target::Acl => note_saved_users(ex, write),
                Target::Main => note_rewritten(ex, write, before.as_ref()),
            }
        }
        discard_superseded_edits(ex, &self.superseded);
        // An `ACL LOAD` that has waited for this batch must not undo an `ACL SAVE` of the meantime.
        let io = &mut ex.shared_settings.io;
        if let Some(write) = io.next.as_ref().and_then(|it| it.writes.get(&Target::Acl)) {
            io.contents.acl = Some(Ok(write.text.clone()));
        }
        // This node's own rewrite is not an edit.
        if is_written(Target::Main) {
            let next = io.next.iter_mut().flat_map(|it| it.writes.values_mut());
            let waiting = next.chain(io.postponed.values_mut());
            for base in waiting.filter_map(|it| it.base.as_mut()) {
                *base = String::from_utf8_lossy(&self.writes[&Target::Main].text).into_owned();
            }
        }
        written
    }

    /// Runs the batch on the executor.
    pub fn run_here(self, ex: &mut Executor) -> Written {
        let results = self.run(&*ex.core.host, &ex.core.config);
        self.finish(ex, results)
    }
}

#[derive(Default)]
pub(crate) struct FileIo {
    pub(super) contents: Contents,
    pub(super) waiters: BTreeMap<ConnId, Waiter>,
    /// The number of threads that load certificates.
    pub(super) loaders: usize,
    /// Batches are numbered from 1.
    pub(super) finished: u64,
    pub(super) started: u64,
    pub(super) next: Option<Batch>,
    /// The files to write once the node has no drafts.
    pub(super) postponed: BTreeMap<Target, Write>,
    results: Arc<Mutex<Vec<Request>>>,
}

/// Runs `job` on another thread, and then its result on the executor.
pub(super) fn spawn(ex: &Executor, job: impl FnOnce(&dyn Host) -> Request + Send + 'static) {
    let results = ex.shared_settings.io.results.clone();
    ex.core.host.spawn_file_job(Box::new(move |host| {
        let result = job(host);
        lock(&results).push(result);
    }));
}

/// Adds to the next batch, and returns its number. Without threads, it has finished on return.
pub(super) fn request(ex: &mut Executor, add: impl FnOnce(&mut Batch)) -> u64 {
    let io = &mut ex.shared_settings.io;
    add(io.next.get_or_insert_default());
    let number = io.started + 1;
    start_next(ex);
    number
}

fn start_next(ex: &mut Executor) {
    let io = &mut ex.shared_settings.io;
    let Some(batch) = io.next.take_if(|_| io.started == io.finished) else {
        return;
    };
    io.started += 1;
    if !ex.core.host.has_file_threads() {
        let written = batch.run_here(ex);
        return end_batch(ex, &written);
    }
    let config = ex.core.config.clone();
    spawn(ex, move |host| {
        let results = batch.run(host, &config);
        Box::new(move |ex| {
            let written = batch.finish(ex, results);
            end_batch(ex, &written);
        })
    });
}

fn end_batch(ex: &mut Executor, written: &Written) {
    ex.shared_settings.io.finished += 1;
    file_waits::on_batch(ex, written);
    start_next(ex);
}

/// Handles the results of the jobs that have finished.
pub(crate) fn collect_file_results(ex: &mut Executor) {
    let results = std::mem::take(&mut *lock(&ex.shared_settings.io.results));
    for result in results {
        result(ex);
    }
    file_waits::release_replies(ex);
}

/// Reads the configuration again. The receiver resolves once [`Contents::config`] is current.
pub(super) fn refresh_config(ex: &mut Executor) -> Option<oneshot::Receiver<()>> {
    crate::config::has_files(&ex.core.config).then(|| {
        let (sender, receiver) = oneshot::channel();
        request(ex, |batch| {
            batch.reads.config = true;
            batch.observers.retain(|it| !it.is_closed());
            batch.observers.push(sender);
        });
        receiver
    })
}
