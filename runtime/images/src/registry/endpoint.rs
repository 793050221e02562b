//! One registry or mirror, and the distribution API requests that a pull sends to it.

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use reqwest::header::{ACCEPT, HeaderValue, RANGE};
use reqwest::{Method, Response, StatusCode, Url};

use super::RegistryError;
use super::transport::{Request, Transport};
use crate::config::{Config, Mirror};
use crate::reference::Digest;

/// A registry or one of its mirrors.
pub(crate) struct Endpoint {
    transport: Transport,
    /// The path that repository names are appended to, usually `/v2`.
    api_root: String,
    /// The registry that this endpoint mirrors. Sent as `?ns=`, by which one cache can serve several registries.
    mirror_of: Option<String>,
}

/// A response body that is being received.
pub(crate) struct BlobResponse {
    /// Where the body starts in the content: the requested offset, or 0 if the server ignores ranges.
    pub(crate) offset: u64,
    /// The length of the complete content, if the server reports it.
    pub(crate) length: Option<u64>,
    pub(crate) body: BoxStream<'static, Result<Bytes, RegistryError>>,
}

impl Endpoint {
    pub(super) fn new(
        config: &Config,
        server: &Mirror,
        mirror_of: Option<&str>,
    ) -> Result<Self, RegistryError> {
        let transport = Transport::new(config, server)?;
        let path = transport.base.path().trim_end_matches('/');
        let is_root = server.override_path || path.starts_with("/v2/") || path.ends_with("/v2");
        let api_root = if is_root { path.to_owned() } else { format!("{path}/v2") };
        Ok(Self { transport, api_root, mirror_of: mirror_of.map(str::to_owned) })
    }

    /// The endpoint's URL, for messages.
    pub(crate) fn place(&self) -> String {
        self.transport.place()
    }

    pub(crate) fn is_mirror(&self) -> bool {
        self.mirror_of.is_some()
    }

    /// Resolves a tag with HEAD, which Docker Hub does not count as a pull. `None` means that a GET is needed: the server sends no
    /// digest, does not support HEAD, or has an error whose text only a GET returns.
    pub(crate) async fn tag_digest(
        &self,
        repository: &str,
        tag: &str,
        accept: &'static str,
    ) -> Result<Option<Digest>, RegistryError> {
        let what = format!("manifest {repository}:{tag}");
        let mut request = Request { method: Method::HEAD, ..Request::get(&what) };
        request.headers.insert(ACCEPT, HeaderValue::from_static(accept));
        let response =
            self.transport.send(&request, self.url(repository, "manifests", tag)).await?;
        match self.transport.check(response, &what).await {
            Ok(response) => {
                let digest = response.headers().get("docker-content-digest");
                Ok(digest.and_then(|digest| digest.to_str().ok()?.parse().ok()))
            }
            Err(error) if error.retry_after().is_some() => Err(error),
            Err(_) => Ok(None),
        }
    }

    /// A manifest or index of at most `limit` bytes.
    pub(crate) async fn manifest(
        &self,
        repository: &str,
        selector: &str,
        accept: &'static str,
        limit: usize,
    ) -> Result<Bytes, RegistryError> {
        let what = format!("manifest {repository}:{selector}");
        let mut request = Request::get(&what);
        request.headers.insert(ACCEPT, HeaderValue::from_static(accept));
        let response = self.get(&request, self.url(repository, "manifests", selector)).await?;
        let bytes = self.transport.read(response, limit, &what).await?;
        // Harbor's portal and captive portals answer any path with status 200.
        if bytes.trim_ascii_start().starts_with(b"<") {
            return Err(self
                .transport
                .unexpected(&what, "received a web page instead of a manifest".to_owned()));
        }
        Ok(bytes)
    }

    /// The index of the manifests that refer to `digest`.
    pub(crate) async fn referrers(
        &self,
        repository: &str,
        digest: &str,
        limit: usize,
    ) -> Result<Bytes, RegistryError> {
        let what = format!("referrers of {digest}");
        let url = self.url(repository, "referrers", digest);
        self.transport.read(self.get(&Request::get(&what), url).await?, limit, &what).await
    }

    /// A blob of at most `limit` bytes.
    pub(crate) async fn blob(
        &self,
        repository: &str,
        digest: &str,
        limit: usize,
    ) -> Result<Bytes, RegistryError> {
        let what = format!("blob {digest}");
        let url = self.url(repository, "blobs", digest);
        self.transport.read(self.get(&Request::get(&what), url).await?, limit, &what).await
    }

    /// Streams a blob from `offset`.
    pub(crate) async fn blob_from(
        &self,
        repository: &str,
        digest: &str,
        offset: u64,
    ) -> Result<BlobResponse, RegistryError> {
        self.stream(self.url(repository, "blobs", digest), offset, format!("blob {digest}")).await
    }

    /// Streams the file at the endpoint's own URL from `offset`.
    pub(crate) async fn file_from(&self, offset: u64) -> Result<BlobResponse, RegistryError> {
        self.stream(self.transport.base.clone(), offset, "file".to_owned()).await
    }

    async fn stream(
        &self,
        url: Url,
        offset: u64,
        what: String,
    ) -> Result<BlobResponse, RegistryError> {
        let mut request = Request::get(&what);
        if offset > 0
            && let Ok(range) = HeaderValue::from_str(&format!("bytes={offset}-"))
        {
            request.headers.insert(RANGE, range);
        }
        let response = self.get(&request, url).await?;
        let offset = if response.status() == StatusCode::PARTIAL_CONTENT { offset } else { 0 };
        let length = response.content_length().map(|rest| offset.saturating_add(rest));
        let place = self.place();
        let body = response.bytes_stream().map_err(move |error| {
            RegistryError::from_request(place.clone(), what.clone(), &error, false)
        });
        Ok(BlobResponse { offset, length, body: body.boxed() })
    }

    async fn get(&self, request: &Request<'_>, url: Url) -> Result<Response, RegistryError> {
        self.transport.check(self.transport.send(request, url).await?, request.what).await
    }

    fn url(&self, repository: &str, kind: &str, name: &str) -> Url {
        let mut url = self.transport.base.clone();
        url.set_path(&format!("{}/{repository}/{kind}/{name}", self.api_root));
        if let Some(registry) = self.mirror_of.as_deref().filter(|it| *it != url.authority()) {
            url.query_pairs_mut().append_pair("ns", registry);
        }
        url
    }
}
