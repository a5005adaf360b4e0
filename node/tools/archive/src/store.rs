//! Blocking access to the objects of a directory or bucket. Every write is atomic and durable.

use crate::s3::s3_client;
use crate::{Error, Location, Object, names};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt};
use object_store::{PutMode, PutPayload, UpdateVersion};
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::sync::Arc;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

type StoreResult<T> = object_store::Result<T>;

/// The ETag of an object, if the storage provides one.
pub type Version = Option<String>;

/// See [`Store::prefetch`].
pub struct Download(JoinHandle<Option<Bytes>>);

/// An object that is being stored in parts.
pub struct Parts(Box<dyn MultipartUpload>);

pub struct Store {
    pub location: Location,
    objects: Arc<dyn ObjectStore>,
    runtime: Runtime,
}

/// Returns the innermost error on one line, without the XML around an S3 error.
pub fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    let text = error.to_string().replace(char::is_control, " ");
    let element = |tag| Some(text.split_once(tag)?.1.split_once('<')?.0);
    match element("<Code>").zip(element("<Message>")) {
        Some((code, message)) => format!("{message} ({code})"),
        None => text,
    }
}

fn unusable(location: &Location, error: &dyn std::error::Error) -> Error {
    Error::Invalid(format!("cannot use {location}: {}", root_cause(error)))
}

impl Store {
    pub fn open(location: &Location) -> Result<Store, Error> {
        let objects: Arc<dyn ObjectStore> = match location {
            Location::Directory(root) => {
                let files = LocalFileSystem::new_with_prefix(root);
                let files = files.map_err(|error| unusable(location, &error))?;
                Arc::new(files.with_fsync(true).with_automatic_cleanup(true))
            }
            Location::S3 {
                bucket,
                prefix,
                options,
            } => {
                let prefix = Path::parse(prefix).map_err(|error| unusable(location, &error))?;
                Arc::new(PrefixStore::new(s3_client(bucket, options)?, prefix))
            }
        };
        let mut runtime = Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build();
        Ok(Store {
            location: location.clone(),
            objects,
            runtime: runtime.map_err(|error| unusable(location, &error))?,
        })
    }

    pub fn damaged(&self, name: &str, reason: impl ToString) -> Error {
        Error::Damaged {
            object: self.location.describe(name),
            reason: reason.to_string(),
        }
    }

    fn error(&self, name: &str, error: &object_store::Error) -> Error {
        use object_store::Error::{NotFound, PermissionDenied, Unauthenticated};
        let (object, reason) = (self.location.describe(name), root_cause(error));
        match error {
            _ if reason.contains("NoSuchBucket") => Error::Denied {
                object,
                reason: "the bucket does not exist (NoSuchBucket)".into(),
            },
            NotFound { .. } => Error::Missing(object),
            PermissionDenied { .. } | Unauthenticated { .. } => Error::Denied { object, reason },
            _ => Error::Unavailable { object, reason },
        }
    }

    /// Waits for an operation on the object `name`.
    fn run<T>(
        &self,
        name: &str,
        operation: impl Future<Output = StoreResult<T>>,
    ) -> Result<T, Error> {
        let result = self.runtime.block_on(operation);
        result.map_err(|error| self.error(name, &error))
    }

    pub fn get(&self, name: &str) -> Result<(Bytes, Version), Error> {
        self.run(name, async {
            let found = self.objects.get(&name.into()).await?;
            let version = found.meta.e_tag.clone();
            Ok((found.bytes().await?, version))
        })
    }

    /// Fails unless the object exists and has its recorded size.
    pub fn check_size(&self, Object { name, bytes, .. }: &Object) -> Result<(), Error> {
        match self
            .run(name, self.objects.head(&name.as_str().into()))?
            .size
        {
            size if size == *bytes => Ok(()),
            size => Err(self.damaged(name, format!("it has {size} bytes instead of {bytes}"))),
        }
    }

    /// Starts to download a part of an object.
    pub fn prefetch_range(&self, name: &str, range: Range<u64>) -> Download {
        let (objects, path) = (Arc::clone(&self.objects), Path::from(name));
        Download(
            self.runtime
                .spawn(async move { objects.get_range(&path, range).await.ok() }),
        )
    }

    /// Returns a part of an object, from `started` unless that download has failed.
    pub fn get_range(
        &self,
        name: &str,
        range: Range<u64>,
        started: Option<Download>,
    ) -> Result<Bytes, Error> {
        match started.and_then(|it| self.wait(it)) {
            Some(content) => Ok(content),
            None => self.run(name, self.objects.get_range(&name.into(), range)),
        }
    }

    /// Starts a download. An object of more than `bytes_max` is left to [`Store::finish`].
    pub fn prefetch(&self, name: &str, bytes_max: u64) -> Download {
        // Files are read on the runtime's only worker instead of its blocking pool, because the
        // allocator would retain memory for each thread that reads one.
        if let Location::Directory(root) = &self.location {
            let path = root.join(name);
            return Download(self.runtime.spawn(async move {
                path.metadata().ok().filter(|it| it.len() <= bytes_max)?;
                fs::read(path).ok().map(Bytes::from)
            }));
        }
        let (objects, path) = (Arc::clone(&self.objects), Path::from(name));
        Download(self.runtime.spawn(async move {
            let found = objects.get(&path).await.ok();
            found
                .filter(|it| it.meta.size <= bytes_max)?
                .bytes()
                .await
                .ok()
        }))
    }

    /// Returns the content. A failed download is repeated once.
    pub fn finish(&self, name: &str, download: Download) -> Result<Bytes, Error> {
        self.wait(download)
            .map_or_else(|| Ok(self.get(name)?.0), Ok)
    }

    fn wait(&self, download: Download) -> Option<Bytes> {
        self.runtime.block_on(download.0).ok().flatten()
    }

    pub fn put(&self, name: &str, payload: impl Into<PutPayload>) -> Result<Version, Error> {
        let result = self.run(name, self.objects.put(&name.into(), payload.into()));
        Ok(result?.e_tag)
    }

    /// Writes an object if it has the `expected` version, or is absent if that is `None`. Returns
    /// the new version, or `None` if the condition is not met.
    ///
    /// Without support for conditional writes, the check and the write are separate requests.
    pub fn put_if(
        &self,
        name: &str,
        bytes: Bytes,
        expected: Option<&Version>,
    ) -> Result<Option<Version>, Error> {
        use object_store::Error::{AlreadyExists, NotImplemented, Precondition};
        let path = Path::from(name);
        if matches!(self.location, Location::S3 { .. }) {
            let mode = expected.map_or(PutMode::Create, |e_tag| {
                PutMode::Update(UpdateVersion {
                    e_tag: e_tag.clone(),
                    version: None,
                })
            });
            let put = self
                .objects
                .put_opts(&path, bytes.clone().into(), mode.into());
            match self.runtime.block_on(put) {
                Ok(result) => return Ok(Some(result.e_tag)),
                Err(AlreadyExists { .. } | Precondition { .. }) => return Ok(None),
                Err(NotImplemented { .. }) => {}
                Err(error) => return Err(self.error(name, &error)),
            }
        }
        let current = match self.run(name, self.objects.head(&path)) {
            Err(Error::Missing(_)) => None,
            found => Some(found?.e_tag),
        };
        let is_met = current.as_ref() == expected;
        is_met.then(|| self.put(name, bytes)).transpose()
    }

    pub fn start_upload(&self, name: &str) -> Result<Parts, Error> {
        self.run(name, self.objects.put_multipart(&name.into()))
            .map(Parts)
    }

    pub fn put_part(&self, name: &str, parts: &mut Parts, part: Vec<u8>) -> Result<(), Error> {
        self.run(name, parts.0.put_part(part.into()))
    }

    pub fn complete(&self, name: &str, parts: &mut Parts) -> Result<(), Error> {
        self.run(name, parts.0.complete()).map(drop)
    }

    /// If this fails, the parts take up space, but never become an object.
    pub fn abort(&self, name: &str, mut parts: Parts) {
        let _ = self.run(name, parts.0.abort());
    }

    /// Lists the names and sizes of all objects under `prefix`, one page at a time.
    pub fn list(&self, prefix: &str) -> impl Iterator<Item = Result<(String, u64), Error>> {
        let mut objects = self.objects.list(Some(&prefix.into()));
        std::iter::from_fn(move || {
            let next = self.run(prefix, async { objects.next().await.transpose() });
            Some(next.transpose()?.map(|it| (it.location.into(), it.size)))
        })
    }

    /// Deletes those of the objects that exist.
    pub fn delete(&self, names: Vec<String>) -> Result<(), Error> {
        let paths = stream::iter(names).map(|name| Ok(Path::from(name)));
        self.run("", async {
            let mut results = self.objects.delete_stream(paths.boxed());
            while let Some(result) = results.next().await {
                match result {
                    Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        })
    }
}

/// If `location` is a directory, creates it, locks it and removes a killed writer's temporary
/// files. The lock lasts until the returned file is closed.
pub fn lock(location: &Location) -> Result<Option<File>, Error> {
    let Location::Directory(root) = location else {
        return Ok(None);
    };
    let failed = |error: io::Error| unusable(location, &error);
    create_directory(root).map_err(failed)?;
    let file = File::create(root.join(names::LOCK)).map_err(failed)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(Error::Busy(location.to_string())),
        Err(TryLockError::Error(error)) => return Err(failed(error)),
    }
    remove_temporary_files(root, "").map_err(failed)?;
    Ok(Some(file))
}

/// Creates a directory that only its owner can read, and syncs the new directory entries.
fn create_directory(path: &std::path::Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let missing = path.ancestors().take_while(|it| !it.exists()).count();
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&path)?;
    let mut parents = path.ancestors().skip(1).take(missing);
    parents.try_for_each(|parent| File::open(parent)?.sync_all())
}

/// `object_store` writes an object to `NAME#NUMBER` first, and omits such files from listings.
fn remove_temporary_files(root: &std::path::Path, prefix: &str) -> io::Result<()> {
    for entry in fs::read_dir(root.join(prefix))? {
        let entry = entry?;
        let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
        if entry.file_type()?.is_dir() {
            if !prefix.is_empty() || [names::SHARDS, names::CATALOGS].contains(&&*name) {
                remove_temporary_files(root, &format!("{name}/"))?;
            }
        } else if let Some((object, _)) = name.rsplit_once('#')
            && (object == names::MANIFEST || names::parse(object).is_some())
        {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}
