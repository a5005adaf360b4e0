//! What the executor asks of the threads that read and write its files, and what they answer.

use holdfast_config::Settings;
use holdfast_engine::catalog::Kind;
use holdfast_engine::{LoadBatch, Placer, TypeLimits};
use holdfast_rdb::Draft;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A file to be written.
#[derive(Debug, Clone)]
pub struct SaveRequest {
    /// Where it is to be, once it is whole.
    pub path: PathBuf,
    /// Its name until then.
    pub temporary: PathBuf,
    /// Whether it ends with a checksum.
    pub checksum: bool,
    /// Whether it is synced as it grows, so that the end has little left to do.
    pub incremental_sync: bool,
    /// It is written as commands that make the same data, instead of as an RDB file.
    pub as_commands: bool,
    /// The commands begin with the time.
    pub notes_time: bool,
    /// It is for followers: its bytes come back ([`RdbOut::take_bytes`]), and no file stays.
    pub send: Option<Framing>,
}

/// How a follower knows where the file that it is sent ends.
#[derive(Debug, Clone, Copy)]
pub enum Framing {
    /// By its length, in front. It is written to the temporary file first.
    Length,
    /// By these bytes, announced in front and repeated behind.
    Mark([u8; 40]),
}

/// Takes the drafts of a file. Dropped before [`RdbOut::finish`], it leaves nothing behind.
pub trait RdbOut: Send {
    /// Takes a draft, or gives it back while the ones before it are not done.
    ///
    /// # Errors
    /// The draft.
    fn offer(&mut self, draft: Draft) -> Result<(), Draft>;

    /// Takes a draft, waiting for room.
    fn give(&mut self, draft: Draft);

    /// That was all: the file is to be sealed, synced, and given its name.
    fn finish(&mut self);

    /// No more drafts come, and the file is wanted no more. [`RdbOut::outcome`] says when its
    /// writer has ended. Only for those who have given a draft back.
    fn give_up(&mut self) {}

    /// What became of it, once that is known.
    fn outcome(&mut self) -> Option<Result<(), String>>;

    /// The next bytes of a file that is for followers.
    fn take_bytes(&mut self) -> Option<Vec<u8>> {
        None
    }

    /// Waits until that is known.
    ///
    /// # Errors
    /// What went wrong.
    fn wait(&mut self) -> Result<(), String>;
}

/// `appendfsync`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncPolicy {
    /// Replies wait for the disk.
    Always,
    /// What is older than a second is on the disk.
    EverySecond,
    Never,
}

/// The file that effects are appended to.
pub trait LogOut: Send {
    /// Appends. The system has the bytes when this returns, but for [`SyncPolicy::Always`]: then
    /// [`LogOut::commit`] follows.
    fn append(&mut self, bytes: &[u8]);

    /// With [`SyncPolicy::Always`]: has all written and synced that was appended. Asked for only when
    /// what was being synced before is on the disk.
    fn commit(&mut self);

    /// What follows goes to this file, which is there. What came before is synced, and stays where it is.
    ///
    /// # Errors
    /// It cannot be opened; nothing has changed.
    fn switch(&mut self, path: &Path) -> io::Result<()>;

    /// When it is synced.
    fn set_policy(&mut self, policy: SyncPolicy);

    /// A second has passed.
    fn tick(&mut self);

    /// Counts the bytes, over all files, that are on the disk.
    fn synced(&self) -> u64;

    /// The same for what is being synced now.
    fn syncing(&self) -> u64;

    /// Bytes in memory that the system has not taken yet.
    fn unwritten(&self) -> u64 {
        0
    }

    /// Why bytes are not written. They are tried again.
    fn failure(&self) -> Option<String>;

    /// Waits so long before each write (for tests).
    fn delay(&mut self, _time: Duration) {}

    /// Whether [`LogOut::settle`] would not take long. If it would, much of what it waits for is
    /// synced before somebody asks again.
    fn settles_soon(&mut self) -> bool {
        true
    }

    /// Waits until all bytes so far are on the disk: about as long as one sync.
    ///
    /// # Errors
    /// The system does not take them.
    fn settle(&mut self) -> io::Result<()>;

    /// Waits until the system has all bytes.
    fn drain(&mut self);

    /// Waits until all is on the disk. Nothing is appended any more.
    fn close(&mut self);
}

/// A file of commands being read.
pub trait LogIn: Send {
    /// The next bytes, if they are there already; none behind the last ones.
    fn poll(&mut self) -> Option<io::Result<Vec<u8>>>;
}

/// A file to be read.
#[derive(Debug, Clone)]
pub struct LoadRequest {
    pub path: PathBuf,
    /// Where keys belong in the engine that they are for.
    pub placer: Placer,
    /// The forms that values take.
    pub limits: TypeLimits,
    /// Whether its checksum is compared.
    pub checksum: bool,
    /// Whether versions that we do not know are tried.
    pub relaxed: bool,
    /// Waits so long behind each key, or, if negative, a microsecond behind so many keys (for tests).
    pub key_delay_us: i64,
    /// A file that uses others gives nothing but an error. So it is read twice. `None`: whoever
    /// takes the keys finds out.
    pub databases: Option<Databases>,
}

/// The databases that clients of a durable shard can select.
///
/// It follows no primary that uses others. Nobody could reach the keys there, and those who follow
/// the shard would not get them. A replica under `durability async` keeps them, whether they come
/// with a file or with the stream, and says so in its log. Its own files have them as well.
#[derive(Debug, Clone, Copy)]
pub struct Databases {
    pub count: u16,
    /// The directive that says so.
    pub directive: &'static str,
}

impl Databases {
    pub(crate) fn of(settings: &Settings) -> Databases {
        Databases {
            count: settings.databases,
            directive: match settings.mode.is_cluster() {
                true => "cluster-databases",
                false => "databases",
            },
        }
    }

    /// Why a primary that uses this database cannot be followed. `None`: it can.
    pub fn refusal(&self, db: i64) -> Option<String> {
        let Databases { count, directive } = self;
        (db >= i64::from(*count)).then(|| {
            let enough = db.saturating_add(1);
            format!(
                "The primary uses database {db}, which this shard does not have: nobody could \
                 reach the keys there. Restart the shard's nodes with '{directive} {enough}' or \
                 more"
            )
        })
    }
}

/// What reading a file gives, in the file's order.
#[derive(Debug)]
pub enum Loaded {
    /// Signature and version are good. Comes first.
    Accepted,
    Keys(LoadBatch),
    /// So many keys are to come. No more than the file has room for.
    Expect {
        db: u32,
        /// Their slot, if they are all of one.
        slot: Option<u16>,
        keys: usize,
    },
    Aux(Vec<u8>, Vec<u8>),
    /// The text of a definition beside keys, such as a library of functions.
    Definition(Kind, Vec<u8>),
    /// A job's name, and slots that it was bringing to the writer of the file.
    SlotImport(Vec<u8>, Vec<(u16, u16)>),
    /// A key that is left out, since its collection has no elements.
    EmptyKey(Vec<u8>),
    /// That was all, and it was right.
    End,
    /// The file is not to be used, or cannot be read.
    Failed(Failure),
}

/// Why a file is not loaded.
#[derive(Debug, Clone, Default)]
pub struct Failure {
    /// What is said to the log.
    pub lines: Vec<String>,
    /// It is damaged, and not just of another kind.
    pub damaged: bool,
}

impl Failure {
    pub(crate) fn log(&self) {
        for line in &self.lines {
            tracing::warn!("{line}");
        }
    }
}

/// A file being read.
pub trait RdbIn: Send {
    /// The next piece, if it is there already.
    fn poll(&mut self) -> Option<Loaded>;

    fn wait(&mut self) -> Loaded;

    /// Takes an emptied batch, to be filled again.
    fn give_back(&mut self, _batch: LoadBatch) {}

    /// Bytes read, and bytes of the file.
    fn progress(&self) -> (u64, u64);
}
