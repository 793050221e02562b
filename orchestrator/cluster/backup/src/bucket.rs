//! S3 backup storage. Each backup key has its own prefix in the bucket, so a cluster never deletes backups that it
//! cannot read.
//!
//! Four requests are used: `PutObject`, `GetObject`, `DeleteObject` and `ListObjectsV2`, with presigned URLs (Signature
//! Version 4). Uploads carry `Content-MD5`, which buckets with Object Lock require. Deletes name no version, so in such
//! a bucket they add a delete marker and the locked data stays.

mod link;
mod retry;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use md5::{Digest as _, Md5};
use podium_types::kinds::podium::backup_plan::BackupBucket;
use reqwest::{RequestBuilder, Url};
use rusty_s3::actions::{ListObjectsV2, ListObjectsV2Response};
use rusty_s3::{S3Action as _, UrlStyle};

use crate::error::{BackupError, run_blocking};
use crate::key::Key;
use crate::object_store::{ListedObject, ObjectSink, ObjectSource, ObjectStore, cut};
use link::Response;
pub use link::{Link, STALL_TIMEOUT};
use retry::Backoff;
pub use retry::OUTAGE_LIMIT;
pub use rusty_s3::Credentials;

/// How long a presigned URL is valid. It equals the clock skew that S3 servers tolerate.
const SIGNATURE_VALIDITY: Duration = Duration::from_secs(900);
const CONTENT_MD5: &str = "content-md5";
/// An empty object. After a failed upload, it tests the bucket so that the data is not sent in vain.
const PROBE: &str = "v2/probe";

/// Returns the current credentials. Temporary ones are replaced during a long backup.
pub type CredentialSource = Box<dyn Fn() -> Credentials + Send + Sync>;

pub struct Bucket {
    client: reqwest::Client,
    bucket: rusty_s3::Bucket,
    credentials: CredentialSource,
    /// Object key prefix, ending with a slash.
    key_prefix: String,
    link: Arc<Link>,
}

/// A required value is missing or empty. Displayed as its name alone, because only the caller knows whether that is an
/// environment variable or a key of a Secret.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct MissingCredential(&'static str);

/// Creates credentials from the values of `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and, if it has one,
/// `AWS_SESSION_TOKEN`.
pub fn read_credentials(
    read: impl Fn(&str) -> Option<String>,
) -> Result<Credentials, MissingCredential> {
    let read = |name: &'static str| {
        read(name)
            .map(|value| value.trim().to_owned())
            .filter(|value| !value.is_empty())
            .ok_or(MissingCredential(name))
    };
    let id = read("AWS_ACCESS_KEY_ID")?;
    let secret = read("AWS_SECRET_ACCESS_KEY")?;
    Ok(match read("AWS_SESSION_TOKEN") {
        Ok(token) => Credentials::new_with_token(id, secret, token),
        Err(_) => Credentials::new(id, secret),
    })
}

impl Bucket {
    /// Creates a client without contacting the server. `client` must have no read timeout, which would end long
    /// uploads.
    pub fn new(
        client: reqwest::Client,
        location: &BackupBucket,
        credentials: CredentialSource,
        key: &Key,
        link: Arc<Link>,
    ) -> Result<Self, BackupError> {
        let invalid = |cause: String| BackupError::Bucket(format!("has an invalid URL: {cause}"));
        let endpoint =
            Url::parse(&location.endpoint).map_err(|error| invalid(error.to_string()))?;
        let style = if location.virtual_hosted { UrlStyle::VirtualHost } else { UrlStyle::Path };
        let bucket = rusty_s3::Bucket::new(
            endpoint,
            style,
            location.bucket.clone(),
            location.region.clone(),
        );
        let bucket = bucket.map_err(|error| invalid(error.to_string()))?;
        let parts = location.prefix.split('/').filter(|part| !part.is_empty());
        let prefix: String = parts.flat_map(|part| [part, "/"]).collect();
        Ok(Self {
            client,
            bucket,
            credentials,
            key_prefix: format!("{prefix}{}/", key.fingerprint()),
            link,
        })
    }

    fn path(&self, name: &str) -> String {
        format!("{}{name}", self.key_prefix)
    }

    /// Sends a request without a body, and signs it anew for each attempt.
    async fn call(
        &self,
        name: &str,
        sign: &(dyn Fn(&Credentials) -> RequestBuilder + Sync),
    ) -> Result<Response, BackupError> {
        let mut backoff = Backoff::default();
        loop {
            match self.link.send(name, sign(&(self.credentials)()), None).await {
                Ok(response) => return Ok(response),
                Err(error) => backoff.wait(&self.link, error).await?,
            }
        }
    }

    fn sign_get(&self, credentials: &Credentials, name: &str) -> RequestBuilder {
        self.client.get(
            self.bucket.get_object(Some(credentials), &self.path(name)).sign(SIGNATURE_VALIDITY),
        )
    }

    async fn put_once(&self, name: &str, body: Bytes) -> Result<Response, BackupError> {
        let hashed = body.clone();
        let checksum = run_blocking(move || Ok(STANDARD.encode(Md5::digest(&hashed)))).await?;
        let credentials = (self.credentials)();
        let path = self.path(name);
        let mut action = self.bucket.put_object(Some(&credentials), &path);
        action.headers_mut().insert(CONTENT_MD5, checksum.as_str());
        let request =
            self.client.put(action.sign(SIGNATURE_VALIDITY)).header(CONTENT_MD5, &checksum);
        self.link.send(name, request, Some(body)).await
    }

    /// Returns one page of a listing, and the token for the next. The first page has an empty token.
    async fn list_page(
        &self,
        prefix: &str,
        token: String,
    ) -> Result<(Vec<ListedObject>, Option<String>), BackupError> {
        let sign = |credentials: &Credentials| {
            let mut action = self.bucket.list_objects_v2(Some(credentials));
            action.with_prefix(self.path(prefix));
            if !token.is_empty() {
                action.with_continuation_token(token.clone());
            }
            self.client.get(action.sign(SIGNATURE_VALIDITY))
        };
        let body = self.call(prefix, &sign).await?.body;
        let page = parse_listing(&body)?;
        let next = page.next_continuation_token.filter(|next| !next.is_empty());
        let is_truncated = String::from_utf8_lossy(&body).contains("<IsTruncated>true<");
        // A truncated listing needs a token, and a repeated token would never end.
        let cannot_continue = next.as_ref().map_or(is_truncated, |next| *next == token);
        if cannot_continue {
            return Err(BackupError::Bucket("sent a listing that cannot be continued".to_owned()));
        }
        let objects = page.contents.iter().filter_map(|entry| {
            Some(ListedObject {
                name: entry.key.strip_prefix(&self.key_prefix)?.to_owned(),
                bytes: entry.size.unwrap_or_default(),
            })
        });
        Ok((objects.collect(), next))
    }

    /// Returns the latest backup of every other key under the same prefix, with that key's fingerprint. The first
    /// thousand of each are enough for a hint.
    pub async fn list_other_keys(&self) -> Result<Vec<(String, String)>, BackupError> {
        let parent = self.key_prefix.trim_end_matches('/').trim_end_matches(|sign| sign != '/');
        let mut found = Vec::new();
        for directory in self.list_directory(parent).await?.common_prefixes {
            let fingerprint =
                directory.prefix.strip_prefix(parent).unwrap_or_default().trim_end_matches('/');
            if directory.prefix == self.key_prefix
                || directory.prefix.len() != self.key_prefix.len()
            {
                continue;
            }
            let roots = format!("{}{}", directory.prefix, crate::packed::ROOTS);
            let listing = self.list_directory(&roots).await?;
            let names = listing.contents.iter().filter_map(|entry| entry.key.strip_prefix(&roots));
            let latest =
                names.filter(|name| name.starts_with(|sign: char| sign.is_ascii_digit())).max();
            found.extend(latest.map(|name| (name.to_owned(), fingerprint.to_owned())));
        }
        Ok(found)
    }

    async fn list_directory(&self, path: &str) -> Result<ListObjectsV2Response, BackupError> {
        let sign = |credentials: &Credentials| {
            let mut action = self.bucket.list_objects_v2(Some(credentials));
            action.with_prefix(path);
            action.with_delimiter("/");
            self.client.get(action.sign(SIGNATURE_VALIDITY))
        };
        parse_listing(&self.call(path, &sign).await?.body)
    }
}

/// Parses an S3 listing in any default XML namespace. The parser requires Amazon's namespace, but Google Cloud Storage
/// uses another and some servers use none, so the root element's start tag is replaced.
fn parse_listing(body: &[u8]) -> Result<ListObjectsV2Response, BackupError> {
    let invalid = |cause: String| BackupError::Bucket(format!("sent an invalid listing: {cause}"));
    let text = String::from_utf8_lossy(body);
    let start_tag = text.split_once("<ListBucketResult").and_then(|(_, rest)| rest.split_once('>'));
    let Some((_attributes, content)) = start_tag else {
        return Err(invalid("no ListBucketResult; check that the endpoint is the S3 API".into()));
    };
    let root = r#"<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">"#;
    ListObjectsV2::parse_response(&[root, content].concat())
        .map_err(|error| invalid(error.to_string()))
}

impl ObjectSource for Bucket {
    fn list<'a>(&'a self, prefix: &'a str) -> BoxStream<'a, Result<ListedObject, BackupError>> {
        let pages = stream::try_unfold(Some(String::new()), move |token| async move {
            let Some(token) = token else { return Ok(None) };
            self.list_page(prefix, token).await.map(Some)
        });
        pages.map_ok(|objects| stream::iter(objects).map(Ok)).try_flatten().boxed()
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<u8>, BackupError>> {
        Box::pin(async move {
            Ok(self.call(name, &|credentials| self.sign_get(credentials, name)).await?.body)
        })
    }

    fn get_range<'a>(
        &'a self,
        name: &'a str,
        range: Range<usize>,
    ) -> BoxFuture<'a, Result<Vec<u8>, BackupError>> {
        Box::pin(async move {
            let header = format!("bytes={}-{}", range.start, range.end.saturating_sub(1));
            let sign = |credentials: &Credentials| {
                self.sign_get(credentials, name).header("range", &header)
            };
            match self.call(name, &sign).await {
                Ok(Response { is_partial: true, body, .. }) => Ok(body),
                // A server may ignore the range (RFC 9110, 14.2).
                Ok(whole) => Ok(cut(&whole.body, &range)),
                Err(BackupError::Rejected { status: 416, .. }) => Ok(Vec::new()),
                Err(error) => Err(error),
            }
        })
    }

    fn buffer_bytes(&self) -> usize {
        self.link.buffer_bytes
    }
}

impl ObjectSink for Bucket {
    fn put<'a>(&'a self, name: &'a str, sealed: Bytes) -> BoxFuture<'a, Result<(), BackupError>> {
        Box::pin(async move {
            let mut backoff = Backoff::default();
            while let Err(error) = self.put_once(name, sealed.clone()).await {
                backoff.wait(&self.link, error).await?;
                while let Err(error) = self.put_once(PROBE, Bytes::new()).await {
                    backoff.wait(&self.link, error).await?;
                }
            }
            Ok(())
        })
    }
}

impl ObjectStore for Bucket {
    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), BackupError>> {
        Box::pin(async move {
            let path = self.path(name);
            let sign = |credentials: &Credentials| {
                self.client.delete(
                    self.bucket.delete_object(Some(credentials), &path).sign(SIGNATURE_VALIDITY),
                )
            };
            match self.call(name, &sign).await {
                Ok(_)
                | Err(BackupError::Missing(_) | BackupError::Rejected { status: 404, .. }) => {
                    Ok(())
                }
                Err(error) => Err(error),
            }
        })
    }
}
