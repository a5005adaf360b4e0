//! Reading the append-only file: its base first, then the effects since, in order.

use super::super::load::Purpose;
use super::{LogState, Manifest, Part, UNNOTED_BYTES};
use crate::connection::ConnId;
use crate::core::control::DeferredToken;
use crate::core::files::{LogIn, RdbIn};
use crate::executor::Executor;
use crate::following::{FileEnd, FileStream};
use crate::seam::ToExecutor;
use holdfast_resp::write;
use std::collections::VecDeque;
use std::path::{Path, PathBuf};

/// Pieces executed by one turn.
const PIECES_A_TURN: usize = 1;

/// What a client is told if `DEBUG LOADAOF` fails.
pub(crate) const NOT_RELOADED: &str = "ERR Error trying to load the AOF files, check server logs.";

/// The files that are still to be read, and how far the one is that is being read.
pub(crate) struct LogLoad {
    rest: VecDeque<Part>,
    now: Option<Reading>,
    started_us: u64,
    /// Others have their turns meanwhile, also while a script runs.
    takes_turns: bool,
    /// The client that waits for it.
    pub(crate) asked: Option<DeferredToken>,
}

struct Reading {
    name: String,
    path: PathBuf,
    input: Option<Box<dyn LogIn>>,
    stream: FileStream,
    /// Where the commands begin: behind a base in the other form.
    from: u64,
}

impl Reading {
    /// From here on the process before this one may not have synced it. `syncs`: this one does.
    fn unsynced_from(&self, syncs: bool) -> u64 {
        match self.stream.synced() {
            Some(synced) if syncs => self.from + synced,
            // With `appendfsync no` that may be all of a long file at each start, and nobody is
            // promised anything for it.
            _ => (self.from + self.stream.executed()).saturating_sub(UNNOTED_BYTES),
        }
    }
}

impl LogLoad {
    /// Whether a file of commands is being read.
    pub(crate) fn has_commands(&self) -> bool {
        self.now.as_ref().is_some_and(|now| now.input.is_some())
    }

    /// The commands of the file that is being read, as far as they are executed.
    pub(crate) fn commands(&mut self) -> Option<&mut FileStream> {
        self.now.as_mut().map(|now| &mut now.stream)
    }
}

pub(crate) enum Next {
    /// A file in the form of an RDB file.
    Rdb(Box<dyn RdbIn>),
    /// Commands, by [`Executor::load_commands`].
    Commands,
    End,
}

/// Why the data cannot be loaded.
type Failure = String;

impl Executor {
    /// Reads the manifest, though this node logs nothing. Should it begin to, its files are to
    /// have other names than those that are there. A node that may not look into their directory
    /// starts all the same, as a Valkey does.
    ///
    /// # Errors
    /// The manifest is damaged.
    pub(crate) fn look_for_manifest(&mut self) -> Result<(), Failure> {
        match self.core.host.file_head(&self.manifest_path()) {
            Ok(_) => self.read_manifest(),
            Err(_) => Ok(()),
        }
    }

    /// Reads the manifest.
    ///
    /// # Errors
    /// It is damaged, or cannot be read.
    fn read_manifest(&mut self) -> Result<(), Failure> {
        let path = self.manifest_path();
        self.log.manifest = match self.core.host.read_file(&path) {
            Ok(text) => Manifest::parse(&text).map_err(|bad| {
                tracing::warn!("*** FATAL AOF MANIFEST FILE ERROR ***");
                if let Some((number, line)) = &bad.line {
                    tracing::warn!("Reading the manifest file, at line {number}");
                    tracing::warn!(">>> '{line}'");
                }
                bad.reason.to_owned()
            })?,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Manifest::default(),
            Err(e) => {
                return Err(format!(
                    "Fatal error: can't open the AOF manifest file {} for reading: {e}",
                    path.display()
                ));
            }
        };
        Ok(())
    }

    /// Whether there is such a file. One that cannot be read is there: it may have all the data.
    pub(super) fn is_file(&self, path: &Path) -> bool {
        use std::io::ErrorKind::{IsADirectory, NotFound};
        match self.core.host.file_head(path) {
            Ok(_) => true,
            Err(e) => !matches!(e.kind(), NotFound | IsADirectory),
        }
    }

    /// Reads the manifest, and takes in a file of a version that had no manifest.
    fn find_log(&mut self) -> Result<(), Failure> {
        let dir = self.log_dir();
        // The process before this one may have been killed between a rename and its sync. The new
        // manifest is read all the same, and whatever is logged from now on depends on it.
        if let Err(e) = self.core.host.sync_dir(&dir)
            && e.kind() != std::io::ErrorKind::NotFound
        {
            let dir = dir.display();
            return Err(format!(
                "Fatal error: can't sync the AOF directory {dir}: {e}"
            ));
        }
        self.read_manifest()?;
        let mut manifest = self.log.manifest.clone();
        let file = self.core.config.get("appendfilename").to_owned();
        let (old, new) = (self.core.config.path(&file), self.log_path(file.as_bytes()));
        let is_cut_short = manifest.incr.is_empty()
            && manifest
                .base
                .as_ref()
                .is_some_and(|b| b.name == file.as_bytes())
            && !self.is_file(&new);
        if (manifest.is_empty() || is_cut_short) && self.is_file(&old) {
            manifest.adopt_old(&file);
            let moved = self
                .core
                .host
                .make_dir(&dir)
                .and_then(|()| self.write_manifest(manifest))
                .and_then(|()| self.core.host.rename_file(&old, &new));
            moved.map_err(|e| format!("Error trying to move the old AOF file {file}: {e}"))?;
            tracing::info!(
                "Successfully migrated an old-style AOF file ({file}) into the AOF directory ({}).",
                self.core.config.get("appenddirname")
            );
        }
        Ok(())
    }

    /// Begins to load the data of the process before this one. Returns whether there are any.
    ///
    /// # Errors
    /// They cannot be loaded.
    pub(crate) fn begin_first_load(&mut self) -> Result<bool, Failure> {
        self.find_log()?;
        self.begin_with_rdb()?;
        self.begin_parts_load(true)
    }

    /// Begins to load the append-only file, with `takes_turns` one step each turn. Returns whether
    /// there is one.
    ///
    /// # Errors
    /// It cannot be loaded.
    fn begin_log_load(&mut self, takes_turns: bool) -> Result<bool, Failure> {
        self.find_log()?;
        self.begin_parts_load(takes_turns)
    }

    fn begin_parts_load(&mut self, takes_turns: bool) -> Result<bool, Failure> {
        let parts: VecDeque<Part> = self.log.manifest.parts().cloned().collect();
        for part in &parts {
            let name = String::from_utf8_lossy(&part.name);
            let head = self.core.host.file_head(&self.log_path(&part.name));
            let (bytes, _) = head
                .map_err(|e| format!("Unable to obtain the AOF file {name} length. stat: {e}"))?;
            if bytes == 0 && part.is_rdb() {
                // There may have been no room for a copy. Most of the data would be missing.
                return Err(format!("The AOF base file {name} is empty: it is damaged"));
            }
        }
        self.measure_log();
        if parts.is_empty() || self.log.bytes == 0 {
            return Ok(false);
        }
        let load = LogLoad {
            rest: parts,
            now: None,
            started_us: self.core.now.mono_us,
            takes_turns,
            asked: None,
        };
        self.begin_loading_log(load, self.log.bytes);
        Ok(true)
    }

    /// Goes on with the next file. `load` is what is being loaded.
    pub(crate) fn next_log_part(&mut self, load: &mut LogLoad) -> Result<Next, Failure> {
        loop {
            let Some(part) = load.rest.pop_front() else {
                return Ok(Next::End);
            };
            let name = String::from_utf8_lossy(&part.name).into_owned();
            let path = self.log_path(&part.name);
            let fail =
                |e| format!("Fatal error: can't open the append log file {name} for reading: {e}");
            let (bytes, head) = self.core.host.file_head(&path).map_err(fail)?;
            if bytes == 0 {
                continue;
            }
            load.started_us = self.core.now.mono_us;
            load.now = Some(Reading {
                name: name.clone(),
                path: path.clone(),
                input: None,
                stream: match load.takes_turns {
                    true => FileStream::in_turns(),
                    false => FileStream::default(),
                },
                from: 0,
            });
            if head.starts_with(b"REDIS0") || head.starts_with(b"VALKEY") {
                tracing::info!("Reading RDB base file on AOF loading...");
                let mut request = self.load_request();
                request.path = path;
                // It can be a primary's file as that wrote it, which was read then.
                request.relaxed = true;
                return Ok(Next::Rdb(self.core.host.open_rdb(request).map_err(fail)?));
            }
            self.read_commands(load, 0)?;
            return Ok(Next::Commands);
        }
    }

    /// The part in the form of an RDB file has ended here. Returns whether commands follow.
    pub(crate) fn on_preamble_read(
        &mut self,
        load: &mut LogLoad,
        end: u64,
    ) -> Result<bool, Failure> {
        let Some(reading) = &load.now else {
            return Ok(false);
        };
        // If that cannot be told, there may be commands behind it.
        let (length, _) = self.core.host.file_head(&reading.path).map_err(|e| {
            let name = &reading.name;
            format!("Unable to obtain the AOF file {name} length. stat: {e}")
        })?;
        if length <= end {
            self.log_part_read(load);
            return Ok(false);
        }
        tracing::info!("Reading the remaining AOF tail...");
        self.read_commands(load, end)?;
        Ok(true)
    }

    fn read_commands(&mut self, load: &mut LogLoad, from: u64) -> Result<(), Failure> {
        let Some(reading) = &mut load.now else {
            return Ok(());
        };
        let input = self.core.host.open_log_in(&reading.path, from);
        reading.input = Some(input.map_err(|e| {
            format!(
                "Fatal error: can't open the append log file {} for reading: {e}",
                reading.name
            )
        })?);
        reading.from = from;
        Ok(())
    }

    fn log_part_read(&mut self, load: &mut LogLoad) {
        if let Some(reading) = load.now.take() {
            let us = self.core.now.mono_us.saturating_sub(load.started_us);
            tracing::info!(
                "DB loaded from AOF file {}: {:.3} seconds",
                reading.name,
                us as f64 / 1e6
            );
        }
    }

    /// Executes some of the commands. Returns whether the file has ended.
    pub(crate) fn load_commands(&mut self, load: &mut LogLoad) -> Result<bool, Failure> {
        for _ in 0..PIECES_A_TURN {
            let Some(reading) = &mut load.now else {
                return Ok(true);
            };
            // Behind a script that was suspended it goes on with what is there.
            let goes_on = reading.stream.take_going_on();
            let next = match goes_on {
                true => Some(Some(Ok(Vec::new()))),
                false => reading.input.as_mut().map(|input| input.poll()),
            };
            let piece = match next {
                None => return Ok(true),
                Some(None) => {
                    self.core.host.sleep(std::time::Duration::from_micros(50));
                    return Ok(false);
                }
                Some(Some(piece)) => piece.map_err(|e| {
                    format!(
                        "Unrecoverable error reading the append only file {}: {e}",
                        reading.name
                    )
                })?,
            };
            if piece.is_empty() && !goes_on {
                self.end_commands(load)?;
                return Ok(true);
            }
            if let Err(e) = self.execute_file(&mut reading.stream, &piece) {
                let name = &reading.name;
                return Err(match e {
                    FileEnd::Garbled => format!(
                        "Bad file format reading the append only file {name}: make a backup of your AOF file, then use \
                         'holdfast check-aof --fix <filename.manifest>'"
                    ),
                    FileEnd::Refused(e) => {
                        format!("Error reading the append only file {name}, error: {e}")
                    }
                });
            }
        }
        Ok(false)
    }

    /// The file has ended. The last one that has anything is on the disk as it was read when this
    /// returns. Those before it were synced before the next one was begun.
    fn end_commands(&mut self, load: &mut LogLoad) -> Result<(), Failure> {
        let Some(reading) = &load.now else {
            return Ok(());
        };
        // A next file may have been begun that nothing was ever written to.
        let is_empty = |part: &Part| {
            let head = self.core.host.file_head(&self.log_path(&part.name));
            matches!(head, Ok((0, _)))
        };
        let is_last = load.rest.iter().all(is_empty);
        if !reading.stream.is_whole() {
            // But a base was whole before that.
            let base = self.log.manifest.base.as_ref();
            let is_base = base.is_some_and(|base| self.log_path(&base.name) == reading.path);
            self.cut_commands(reading, is_last && (!is_base || load.rest.is_empty()))?;
        }
        if is_last {
            let syncs = self.core.config.get("appendfsync") != "no";
            let from = reading.unsynced_from(syncs);
            let written = self.core.host.write_back(&reading.path, from);
            written.map_err(|e| format!("Error syncing the AOF file {}: {e}", reading.name))?;
        }
        self.log_part_read(load);
        Ok(())
    }

    /// What is no whole command at the end of the file was never acknowledged.
    fn cut_commands(&self, reading: &Reading, is_last: bool) -> Result<(), Failure> {
        let Reading { name, path, .. } = reading;
        if reading.stream.is_in_transaction() {
            tracing::warn!("Revert incomplete MULTI/EXEC transaction in AOF file {name}");
        }
        let valid = reading.from + reading.stream.executed();
        if !self.core.config.yes("aof-load-truncated") {
            return Err(format!(
                "Unexpected end of file reading the append only file {name}. You can: 1) Make a backup of your AOF file, \
                 then use 'holdfast check-aof --fix <filename.manifest>'. 2) Alternatively you can set the \
                 'aof-load-truncated' configuration option to yes and restart the server."
            ));
        }
        if !is_last {
            return Err("Fatal error: the truncated file is not the last file".into());
        }
        tracing::warn!("!!! Warning: short read while loading the AOF file {name}!!!");
        tracing::warn!("!!! Truncating the AOF {name} at offset {valid} !!!");
        let cut = self.core.host.cut_file(path, valid);
        cut.map_err(|e| format!("Error truncating the AOF file {name}: {e}"))?;
        tracing::warn!("AOF {name} loaded anyway because aof-load-truncated is enabled");
        Ok(())
    }

    /// Loads the files as they are on the disk (`DEBUG LOADAOF`). Returns whether that has
    /// succeeded. `None`: the client waits, and will be told.
    pub(crate) fn reload_log(&mut self, id: ConnId) -> Option<bool> {
        let is_own = self.core.is_alone() && !self.followers.is_active();
        if !is_own || self.log.state != LogState::On || self.core.is_executing_transaction() {
            // Nobody may see a part of it.
            return Some(self.load_log_now().is_ok());
        }
        // What is in the files is not to be logged once more.
        self.stop_log();
        self.empty_data();
        let begun = self.begin_log_load(true);
        let begun = begun.inspect_err(|e| tracing::error!("{e}"));
        if begun == Ok(true) {
            let asked = self.core.await_answer(id);
            if let Some(load) = self.log_being_loaded() {
                load.asked = Some(asked);
            }
            return None;
        }
        self.go_on_logging();
        Some(begun.is_ok())
    }

    pub(crate) fn end_reload(&mut self, asked: DeferredToken, well: bool) {
        self.update_restrictions();
        self.go_on_logging();
        let mut bytes = Vec::new();
        match well {
            true => write::ok(&mut bytes),
            false => write::error(&mut bytes, NOT_RELOADED.as_bytes()),
        }
        self.on_message(ToExecutor::Reply {
            token: asked,
            bytes,
        });
    }

    /// What is executed from now on is logged behind what was there.
    fn go_on_logging(&mut self) {
        self.persist.saved_changes = self.core.fx.dirty();
        if let Err(e) = self.open_log() {
            tracing::error!("{e}");
            // It is tried again with a base of its own.
            self.resume_log();
        }
    }

    /// The same, while everything else waits.
    ///
    /// # Errors
    /// What is wrong with them, which has been logged.
    pub(crate) fn load_log_now(&mut self) -> Result<(), ()> {
        self.flush_effects();
        if let Some(out) = &mut self.log.out {
            out.drain();
        }
        // What is in the files is not to be logged once more.
        self.core.fx.set_enabled(false);
        let loaded = self.load_files_now();
        self.encode_effects();
        loaded
    }

    fn load_files_now(&mut self) -> Result<(), ()> {
        self.empty_data();
        let began = self.begin_log_load(false);
        let began = began.map_err(|e| tracing::error!("{e}"))?;
        while began && self.is_loading() {
            match self.load_log_step() {
                None => {}
                Some(true) => break,
                Some(false) => {
                    self.drop_loading();
                    return Err(());
                }
            }
        }
        self.drop_loading();
        Ok(())
    }
}

impl Purpose {
    /// Whether it is the append-only file that is loaded.
    pub(crate) fn is_log(&self) -> bool {
        matches!(self, Purpose::Log(_))
    }
}
