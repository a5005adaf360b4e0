//! Blocking access to the objects of a directory or bucket. Every write is atomic and durable.

mod directory;
mod probe;

use crate::http::{Refusal, describe_xml, other_error};
use crate::s3::{Client, Clients};
use crate::{Error, Location, Object, Patience};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use object_store::Error::{AlreadyExists, NotFound, Precondition};
use object_store::local::LocalFileSystem;
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::{GetOptions, MultipartId, MultipartUpload, ObjectStore, ObjectStoreExt};
use object_store::{PutMode, PutPayload, UpdateVersion};
use std::fs;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

pub use directory::lock;

/// A failed request to a bucket is repeated this often before it counts as an outage.
const QUIET_RETRIES: u32 = 3;
/// The delay between attempts doubles within these limits.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(4);
/// A download that breaks after fewer bytes starts again.
const RESUMED_BYTES_MIN: usize = 256 << 10;
const DELETES_PER_ATTEMPT: usize = 20;

type StoreResult<T> = object_store::Result<T>;

/// The ETag of an object, if the storage provides one.
pub type Version = Option<String>;

/// See [`Store::prefetch`].
pub struct Download(JoinHandle<Option<Bytes>>);

/// An object that is being stored in parts.
pub enum Parts {
    File(Box<dyn MultipartUpload>),
    Bucket(Client, MultipartId, Vec<PartId>),
}

pub struct Store {
    pub location: Location,
    objects: Arc<dyn ObjectStore>,
    service: Option<Service>,
    runtime: Runtime,
}

/// What a bucket needs in addition to a directory.
struct Service {
    clients: Clients,
    /// The same as [`Store::objects`].
    client: Client,
    has_conditions: bool,
    /// Until then, silence suggests a wrong endpoint rather than an outage.
    has_answered: AtomicBool,
    patience: Box<dyn Patience>,
}

/// Returns the innermost error on one line, without the XML around an S3 error.
pub fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    let text = error.to_string().replace(char::is_control, " ");
    describe_xml(&text).unwrap_or(text)
}

fn unusable(location: &Location, error: &dyn std::error::Error) -> Error {
    Error::Invalid(format!("cannot use {location}: {}", root_cause(error)))
}

impl Store {
    pub fn open(location: &Location, patience: Box<dyn Patience>) -> Result<Store, Error> {
        let (objects, service): (Arc<dyn ObjectStore>, _) = match location {
            Location::Encrypted(location, _) => return Store::open(location, patience),
            Location::Directory(root) => {
                let files = LocalFileSystem::new_with_prefix(root);
                let files = files.map_err(|error| unusable(location, &error))?;
                // Unit tests cannot observe a sync, and would spend much of their time in it.
                let files = files.with_fsync(!cfg!(test)).with_automatic_cleanup(true);
                (Arc::new(files), None)
            }
            Location::S3 {
                bucket,
                prefix,
                options,
            } => {
                let prefix = Path::parse(prefix).map_err(|error| unusable(location, &error))?;
                let clients = Clients::new(bucket, prefix, options)?;
                let service = Service {
                    client: clients.basic()?,
                    clients,
                    has_conditions: false,
                    has_answered: AtomicBool::new(false),
                    patience,
                };
                (Client::clone(&service.client), Some(service))
            }
        };
        let mut runtime = Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build();
        Ok(Store {
            location: location.clone(),
            objects,
            service,
            runtime: runtime.map_err(|error| unusable(location, &error))?,
        })
    }

    /// Returns whether a lock or a conditional write keeps a replaced writer out.
    pub fn is_fenced(&self) -> bool {
        self.service.as_ref().is_none_or(|it| it.has_conditions)
    }

    pub fn damaged(&self, name: &str, reason: impl ToString) -> Error {
        Error::Damaged {
            object: self.location.describe(name),
            reason: reason.to_string(),
        }
    }

    fn error(&self, name: &str, error: &object_store::Error) -> Error {
        let (object, reason) = (self.location.describe(name), root_cause(error));
        let is_new = (self.service.as_ref()).is_some_and(|it| !it.has_answered.load(Relaxed));
        match error {
            _ if reason.contains("NoSuchBucket") => Error::Denied {
                object,
                reason: "the bucket does not exist (NoSuchBucket)".into(),
            },
            NotFound { .. } => Error::Missing(object),
            _ if Refusal::find(error).is_some_and(|it| it.is_permanent) => {
                Error::Denied { object, reason }
            }
            _ if is_new && reason.contains("invalid peer certificate") => Error::Invalid(format!(
                "cannot use {}: {reason}. To trust a private CA or a self-signed certificate, \
                 name its file in AWS_CA_BUNDLE or SSL_CERT_FILE",
                self.location
            )),
            _ => Error::Unavailable { object, reason },
        }
    }

    /// Waits for an operation on the object `name`. In a bucket, it is repeated after a transient
    /// failure, for as long as the [`Patience`] allows.
    fn run<T>(
        &self,
        name: &str,
        mut operation: impl AsyncFnMut() -> StoreResult<T>,
    ) -> Result<T, Error> {
        let (mut failures, mut outage) = (0, None);
        loop {
            let result = self.runtime.block_on(operation());
            let is_refused = result.as_ref().is_err_and(|it| Refusal::find(it).is_some());
            let result = result.map_err(|error| self.error(name, &error));
            let Some(service) = &self.service else {
                return result;
            };
            let Err(error @ Error::Unavailable { .. }) = &result else {
                service.has_answered.store(true, Relaxed);
                if outage.is_some() && result.is_ok() {
                    service.patience.on_recovery();
                }
                return result;
            };
            if failures >= QUIET_RETRIES {
                let waited = outage.get_or_insert_with(Instant::now).elapsed();
                let has_answered = service.has_answered.fetch_or(is_refused, Relaxed) || is_refused;
                if !has_answered || !service.patience.keeps_waiting(error, waited) {
                    return result;
                }
            }
            let delay = RETRY_DELAY_MIN.saturating_mul(2_u32.saturating_pow(failures));
            std::thread::sleep(delay.min(RETRY_DELAY_MAX));
            failures += 1;
        }
    }

    pub fn get(&self, name: &str) -> Result<(Bytes, Version), Error> {
        self.download(name, None)
    }

    /// A broken download from a bucket continues where it stopped.
    fn download(&self, name: &str, range: Option<Range<u64>>) -> Result<(Bytes, Version), Error> {
        let (mut content, mut rest, mut version) = (Vec::new(), 0..0, None);
        let bytes = self.run(name, async || {
            let is_resumed = content.len() >= RESUMED_BYTES_MIN && !rest.is_empty();
            let wanted = is_resumed.then(|| rest.clone()).or(range.clone());
            let options = GetOptions {
                range: wanted.map(Into::into),
                ..GetOptions::default()
            };
            let found = self.objects.get_opts(&name.into(), options).await?;
            if !is_resumed {
                (content, version) = (Vec::new(), found.meta.e_tag.clone());
            } else if found.meta.e_tag != version {
                content.clear();
                return Err(other_error("it has changed during the download"));
            }
            if self.service.is_none() {
                return found.bytes().await;
            }
            rest = found.range.clone();
            content.reserve_exact((rest.end - rest.start) as usize);
            let mut chunks = found.into_stream();
            while let Some(chunk) = chunks.next().await.transpose()? {
                rest.start += chunk.len() as u64;
                content.extend_from_slice(&chunk);
            }
            Ok(std::mem::take(&mut content).into())
        })?;
        Ok((bytes, version))
    }

    /// Returns `None` if the object does not exist.
    pub fn version(&self, name: &str) -> Result<Option<Version>, Error> {
        self.run(name, async || self.head(name).await)
    }

    async fn head(&self, name: &str) -> StoreResult<Option<Version>> {
        match self.objects.head(&name.into()).await {
            Err(NotFound { .. }) => Ok(None),
            found => Ok(Some(found?.e_tag)),
        }
    }

    /// Fails unless the object exists and has its recorded size.
    pub fn check_size(&self, Object { name, bytes, .. }: &Object) -> Result<(), Error> {
        let path = Path::from(name.as_str());
        match self
            .run(name, async || self.objects.head(&path).await)?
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
            None => Ok(self.download(name, Some(range))?.0),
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

    /// Returns the content. A failed download is repeated.
    pub fn finish(&self, name: &str, download: Download) -> Result<Bytes, Error> {
        self.wait(download)
            .map_or_else(|| Ok(self.get(name)?.0), Ok)
    }

    fn wait(&self, download: Download) -> Option<Bytes> {
        self.runtime.block_on(download.0).ok().flatten()
    }

    pub fn put(&self, name: &str, payload: impl Into<PutPayload>) -> Result<Version, Error> {
        let (path, payload) = (Path::from(name), payload.into());
        let put = async || self.objects.put(&path, payload.clone()).await;
        Ok(self.run(name, put)?.e_tag)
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
        let has_conditions = self.service.as_ref().is_some_and(|it| it.has_conditions);
        self.run(name, async || {
            if has_conditions {
                return self.put_conditionally(name, bytes.clone(), expected).await;
            }
            if self.head(name).await?.as_ref() != expected {
                return Ok(None);
            }
            let result = self.objects.put(&name.into(), bytes.clone().into()).await?;
            Ok(Some(result.e_tag))
        })
    }

    async fn put_conditionally(
        &self,
        name: &str,
        bytes: Bytes,
        expected: Option<&Version>,
    ) -> StoreResult<Option<Version>> {
        let mode = expected.map_or(PutMode::Create, |e_tag| {
            PutMode::Update(UpdateVersion {
                e_tag: e_tag.clone(),
                version: None,
            })
        });
        let path = Path::from(name);
        match self
            .objects
            .put_opts(&path, bytes.into(), mode.into())
            .await
        {
            Err(AlreadyExists { .. } | Precondition { .. }) => Ok(None),
            result => Ok(Some(result?.e_tag)),
        }
    }

    pub fn start_upload(&self, name: &str) -> Result<Parts, Error> {
        let path = Path::from(name);
        self.run(name, async || match &self.service {
            None => self.objects.put_multipart(&path).await.map(Parts::File),
            Some(Service { client, .. }) => {
                let id = client.create_multipart(&path).await?;
                Ok(Parts::Bucket(Arc::clone(client), id, Vec::new()))
            }
        })
    }

    pub fn put_part(&self, name: &str, parts: &mut Parts, part: Vec<u8>) -> Result<(), Error> {
        let (path, part) = (Path::from(name), PutPayload::from(part));
        self.run(name, async || match &mut *parts {
            Parts::File(file) => file.put_part(part.clone()).await,
            Parts::Bucket(client, id, stored) => {
                let id = client
                    .put_part(&path, id, stored.len(), part.clone())
                    .await?;
                stored.push(id);
                Ok(())
            }
        })
    }

    pub fn complete(&self, object: &Object, parts: &mut Parts) -> Result<(), Error> {
        let path = Path::from(object.name.as_str());
        let result = self.run(&object.name, async || match &mut *parts {
            Parts::File(file) => file.complete().await,
            Parts::Bucket(client, id, stored) => {
                client.complete_multipart(&path, id, stored.clone()).await
            }
        });
        match result {
            // An earlier request may have ended the upload, although its reply was lost.
            Err(Error::Missing(_)) => self.check_size(object),
            result => result.map(drop),
        }
    }

    /// If this fails, the parts take up space, but never become an object.
    pub fn abort(&self, name: &str, parts: Parts) {
        let _ = self.runtime.block_on(async {
            match parts {
                Parts::File(mut file) => file.abort().await,
                Parts::Bucket(client, id, _) => client.abort_multipart(&name.into(), &id).await,
            }
        });
    }

    /// Lists the names and sizes of all objects under `prefix`, one page at a time.
    pub fn list(&self, prefix: &str) -> impl Iterator<Item = Result<(String, u64), Error>> {
        let path = Path::from(prefix);
        let (mut objects, mut last) = (self.objects.list(Some(&path)), Path::default());
        std::iter::from_fn(move || {
            let next = self.run(prefix, async || {
                let next = objects.next().await.transpose();
                match &next {
                    Ok(Some(object)) => last.clone_from(&object.location),
                    Ok(None) => {}
                    Err(_) => objects = self.objects.list_with_offset(Some(&path), &last),
                }
                // A prefix without objects has an empty listing, so a 404 is a fault of the service.
                next.map_err(|error| match error {
                    NotFound { source, .. } if self.service.is_some() => other_error(source),
                    error => error,
                })
            });
            Some(next.transpose()?.map(|it| (it.location.into(), it.size)))
        })
    }

    /// Deletes those of the objects that exist. If a bulk request fails, as it does on services
    /// without them, each object gets its own request.
    pub fn delete(&self, names: Vec<String>) -> Result<(), Error> {
        if let Some(service) = self.service.as_ref().filter(|_| names.len() > 1) {
            let bulk = service.clients.with_bulk_delete()?;
            // A bulk request succeeds for missing objects, so here a 404 is a failure too.
            let deleted = async { deletions(&*bulk, &names).all(async |it| it.is_ok()).await };
            if self.runtime.block_on(deleted) {
                return Ok(());
            }
        }
        // Small batches preserve the progress across retries.
        names
            .chunks(DELETES_PER_ATTEMPT)
            .try_for_each(|names| self.run(&names[0], async || delete(&*self.objects, names).await))
    }
}

fn deletions(objects: &dyn ObjectStore, names: &[String]) -> BoxStream<'static, StoreResult<Path>> {
    let paths = Vec::from_iter(names.iter().map(|name| Ok(Path::from(name.as_str()))));
    objects.delete_stream(stream::iter(paths).boxed())
}

async fn delete(objects: &dyn ObjectStore, names: &[String]) -> StoreResult<()> {
    let mut results = deletions(objects, names);
    while let Some(result) = results.next().await {
        match result {
            Ok(_) | Err(NotFound { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
