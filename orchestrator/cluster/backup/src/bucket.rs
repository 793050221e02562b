//! S3 backup storage. Each backup key has its own prefix in the bucket, so a cluster never deletes backups that it cannot read.
//!
//! Four requests are used: `PutObject`, `GetObject`, `DeleteObject` and `ListObjectsV2`, with presigned URLs (Signature Version 4). Uploads
//! carry `Content-MD5`, which buckets with Object Lock require. Deletes name no version, so in such a bucket they add a delete marker and
//! the locked data stays.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::future::BoxFuture;
use md5::{Digest as _, Md5};
use podium_types::kinds::podium::backup_plan::BackupBucket;
use reqwest::{RequestBuilder, StatusCode, Url};
use rusty_s3::actions::{ListObjectsV2, ListObjectsV2Response};
use rusty_s3::{Credentials, S3Action as _, UrlStyle};

use crate::error::{BackupError, run_blocking};
use crate::format::OBJECT_BYTES_MAX;
use crate::key::Key;
use crate::object_store::{ObjectSink, ObjectSource};

/// How long a presigned URL is valid. It equals the clock skew that S3 servers tolerate.
const SIGNATURE_VALIDITY: Duration = Duration::from_secs(900);
/// Retry delays. Servers throttle occasionally, and a backup makes thousands of requests.
const RETRY_DELAYS: [Duration; 3] =
    [Duration::from_millis(100), Duration::from_secs(1), Duration::from_secs(4)];
/// Maximum number of listing pages, of 1,000 names each. A listing of more than 10 TB of chunks is treated as endless.
const PAGES_MAX: usize = 10_000;
const CONTENT_MD5: &str = "content-md5";

#[derive(Debug)]
pub struct Bucket {
    client: reqwest::Client,
    bucket: rusty_s3::Bucket,
    credentials: Credentials,
    /// Object key prefix, ending with a slash.
    folder: String,
}

impl Bucket {
    /// Timeout for each request to the bucket.
    pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

    /// Creates a client without contacting the server. `access` is the access key ID and secret. Fails if the endpoint and bucket do not
    /// form a valid URL.
    pub fn new(
        client: reqwest::Client,
        at: &BackupBucket,
        access: (String, String),
        key: &Key,
    ) -> Result<Self, BackupError> {
        let unfit = |why: String| BackupError::Bucket(format!("has an invalid URL: {why}"));
        let endpoint = Url::parse(&at.endpoint).map_err(|error| unfit(error.to_string()))?;
        let style = if at.virtual_hosted { UrlStyle::VirtualHost } else { UrlStyle::Path };
        let bucket = rusty_s3::Bucket::new(endpoint, style, at.bucket.clone(), at.region.clone());
        let parts = at.prefix.split('/').filter(|part| !part.is_empty());
        let prefix: String = parts.flat_map(|part| [part, "/"]).collect();
        Ok(Self {
            client,
            bucket: bucket.map_err(|error| unfit(error.to_string()))?,
            credentials: Credentials::new(access.0, access.1),
            folder: format!("{prefix}{}/", key.fingerprint()),
        })
    }

    /// Deletes an object if it exists. Never retries, because the object may be needed again by then.
    pub async fn delete(&self, name: &str) -> Result<(), BackupError> {
        let path = self.path(name);
        let url =
            self.bucket.delete_object(Some(&self.credentials), &path).sign(SIGNATURE_VALIDITY);
        match attempt(self.client.delete(url)).await? {
            (StatusCode::NOT_FOUND, _) => Ok(()),
            answer => accepted(name, answer).map(drop),
        }
    }

    fn path(&self, name: &str) -> String {
        format!("{}{name}", self.folder)
    }

    fn listing(&self, prefix: &str, token: Option<String>) -> Url {
        let mut list = self.bucket.list_objects_v2(Some(&self.credentials));
        list.with_prefix(self.path(prefix));
        if let Some(token) = token {
            list.with_continuation_token(token);
        }
        list.sign(SIGNATURE_VALIDITY)
    }
}

type S3Response = (StatusCode, Vec<u8>);

async fn with_retries(request: impl Fn() -> RequestBuilder) -> Result<S3Response, BackupError> {
    let is_transient = |status: &StatusCode| status.is_server_error() || status.as_u16() == 429;
    for pause in RETRY_DELAYS {
        match attempt(request()).await {
            Ok(answer) if !is_transient(&answer.0) => return Ok(answer),
            Ok(_) | Err(_) => tokio::time::sleep(pause).await,
        }
    }
    attempt(request()).await
}

async fn attempt(request: RequestBuilder) -> Result<S3Response, BackupError> {
    // A presigned URL is a credential.
    let unreached = |error: reqwest::Error| BackupError::Unreachable(error.without_url());
    let mut response = request.timeout(Bucket::REQUEST_TIMEOUT).send().await.map_err(unreached)?;
    let mut body = Vec::new();
    while let Some(part) = response.chunk().await.map_err(unreached)? {
        if body.len() + part.len() > OBJECT_BYTES_MAX {
            return Err(BackupError::Bucket(format!("sent more than {OBJECT_BYTES_MAX} bytes")));
        }
        body.extend_from_slice(&part);
    }
    Ok((response.status(), body))
}

/// Parses an S3 listing in any default XML namespace. The parser requires Amazon's namespace, but Google Cloud Storage uses another and
/// some servers use none, so the root element's start tag is replaced.
fn parse_listing(body: &[u8]) -> Result<ListObjectsV2Response, BackupError> {
    let invalid = |why: String| BackupError::Bucket(format!("sent an invalid listing: {why}"));
    let text = String::from_utf8_lossy(body);
    let (_, content) = (text.split_once("<ListBucketResult").and_then(|it| it.1.split_once('>')))
        .ok_or_else(|| {
        invalid("no ListBucketResult; check that the endpoint is the S3 API".into())
    })?;
    let root = r#"<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">"#;
    ListObjectsV2::parse_response(&[root, content].concat()).map_err(|it| invalid(it.to_string()))
}

/// Returns the body of a successful response. Errors report only the S3 error code, because the rest may quote the request.
fn accepted(name: &str, (status, body): S3Response) -> Result<Vec<u8>, BackupError> {
    if status.is_success() {
        return Ok(body);
    }
    let text = String::from_utf8_lossy(&body);
    let behind = text.split_once("<Code>").unwrap_or_default().1;
    let code: String = behind.chars().take_while(char::is_ascii_alphanumeric).take(64).collect();
    Err(match code.as_str() {
        "NoSuchKey" => BackupError::Missing(name.to_owned()),
        _ => BackupError::Bucket(format!("returned {} {code} for {name}", status.as_u16())),
    })
}

impl ObjectSource for Bucket {
    fn list<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<Vec<String>, BackupError>> {
        Box::pin(async move {
            let (mut names, mut token) = (Vec::new(), None);
            for _ in 0..PAGES_MAX {
                let url = self.listing(prefix, token);
                let answer = with_retries(|| self.client.get(url.clone())).await?;
                let page = parse_listing(&accepted(prefix, answer)?)?;
                let own = page.contents.iter().filter_map(|it| it.key.strip_prefix(&self.folder));
                names.extend(own.map(str::to_owned));
                token = page.next_continuation_token;
                if token.is_none() {
                    return Ok(names);
                }
            }
            Err(BackupError::Bucket("sent a listing that exceeds the page limit".to_owned()))
        })
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<u8>, BackupError>> {
        let path = self.path(name);
        let url = self.bucket.get_object(Some(&self.credentials), &path).sign(SIGNATURE_VALIDITY);
        Box::pin(
            async move { accepted(name, with_retries(|| self.client.get(url.clone())).await?) },
        )
    }
}

impl ObjectSink for Bucket {
    fn put<'a>(&'a self, name: &'a str, sealed: Vec<u8>) -> BoxFuture<'a, Result<(), BackupError>> {
        let path = self.path(name);
        Box::pin(async move {
            let hash = move || Ok((STANDARD.encode(Md5::digest(&sealed)), Bytes::from(sealed)));
            let (checksum, body) = run_blocking(hash).await?;
            let mut put = self.bucket.put_object(Some(&self.credentials), &path);
            put.headers_mut().insert(CONTENT_MD5, checksum.as_str());
            let url = put.sign(SIGNATURE_VALIDITY);
            let request =
                || self.client.put(url.clone()).header(CONTENT_MD5, &checksum).body(body.clone());
            accepted(name, with_retries(request).await?).map(drop)
        })
    }
}
