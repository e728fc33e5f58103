//! A plain S3 client: the baseline cost of the server and HTTP without a file system.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use nexus_bench::{Context, Failure};
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::path::Path as Key;
use object_store::{ClientOptions, ObjectStoreExt, PutPayload};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use super::server::{BUCKET, KEY, REGION, Server};

/// Requests in flight.
const PARALLEL: usize = 8;
/// I/O threads, as many as the daemon has.
const THREADS: usize = 2;

/// A client that reuses its connections.
pub struct Client {
    objects: Arc<AmazonS3>,
    runtime: Runtime,
}

impl Client {
    /// Creates a client that sends bodies the way the daemon does to a local service: with a checksum, and unsigned.
    pub fn of(server: &Server) -> Result<Self, Failure> {
        // This fails if a provider is already installed, which is fine.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let objects = AmazonS3Builder::new()
            .with_bucket_name(BUCKET)
            .with_access_key_id(KEY)
            .with_secret_access_key(KEY)
            .with_region(REGION)
            .with_endpoint(server.endpoint())
            .with_unsigned_payload(true)
            .with_checksum_algorithm(Checksum::CRC64NVME)
            .with_client_options(ClientOptions::new().with_allow_http(true))
            .build()
            .during(|| "creating a plain client".to_owned())?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(THREADS)
            .enable_all()
            .build()
            .during(|| "starting the client's threads".to_owned())?;
        Ok(Client { objects: Arc::new(objects), runtime })
    }

    /// Uploads an object with a parallel multipart upload.
    pub fn upload(&self, name: &str, parts: &[Bytes]) -> Result<(), Failure> {
        self.runtime
            .block_on(async {
                let mut upload = self.objects.put_multipart(&Key::from(name)).await.during(|| "starting".to_owned())?;
                let mut in_flight = JoinSet::new();
                for part in parts {
                    if in_flight.len() == PARALLEL {
                        task_result(in_flight.join_next().await)?;
                    }
                    in_flight.spawn(upload.put_part(PutPayload::from(part.clone())));
                }
                while let Some(ended) = in_flight.join_next().await {
                    task_result(Some(ended))?;
                }
                upload.complete().await.map(drop).during(|| "completing".to_owned())
            })
            .during(|| format!("uploading {name}"))
    }

    /// Uploads the parts in parallel, as separate objects under `name`.
    pub fn upload_separately(&self, name: &str, parts: &[Bytes]) -> Result<(), Failure> {
        self.runtime
            .block_on(async {
                let mut in_flight = JoinSet::new();
                for (number, part) in parts.iter().enumerate() {
                    if in_flight.len() == PARALLEL {
                        task_result(in_flight.join_next().await)?;
                    }
                    let (objects, key) = (self.objects.clone(), Key::from(format!("{name}/{number:08}")));
                    let part = PutPayload::from(part.clone());
                    in_flight.spawn(async move { objects.put(&key, part).await });
                }
                while let Some(ended) = in_flight.join_next().await {
                    task_result(Some(ended))?;
                }
                Ok::<_, Failure>(())
            })
            .during(|| format!("uploading {name} in parts"))
    }

    /// Reads the first `len` bytes of an object, in parallel ranges of `step` bytes.
    pub fn download(&self, name: &str, len: u64, step: u64) -> Result<(), Failure> {
        self.runtime
            .block_on(async {
                let (mut in_flight, mut start, mut received) = (JoinSet::new(), 0, 0);
                loop {
                    while in_flight.len() < PARALLEL && start < len {
                        let (objects, key, end) = (self.objects.clone(), Key::from(name), len.min(start + step));
                        in_flight.spawn(async move { objects.get_range(&key, start..end).await });
                        start = end;
                    }
                    match in_flight.join_next().await {
                        Some(ended) => received += task_result(Some(ended))?.map_or(0, |bytes| bytes.len() as u64),
                        None if received == len => return Ok(()),
                        None => return Err(Failure::new(format!("received {received} of {len} bytes"))),
                    }
                }
            })
            .during(|| format!("downloading {name}"))
    }

    /// Reads one range of an object.
    pub fn get(&self, name: &str, range: Range<u64>) -> Result<Bytes, Failure> {
        self.runtime
            .block_on(self.objects.get_range(&Key::from(name), range))
            .during(|| format!("reading a range of {name}"))
    }
}

type Joined<T> = Option<Result<object_store::Result<T>, tokio::task::JoinError>>;

fn task_result<T>(ended: Joined<T>) -> Result<Option<T>, Failure> {
    match ended {
        None => Ok(None),
        Some(task) => task.during(|| "a request was aborted".to_owned())?.during(|| "a request".to_owned()).map(Some),
    }
}
