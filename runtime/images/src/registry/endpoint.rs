//! One registry or mirror, and the distribution API requests that a pull sends to it.

use bytes::Bytes;
use futures::stream::BoxStream;
use reqwest::Url;

use super::RegistryError;
use super::process::DownloadProcess;
use super::transport::{Body, Head, Request, Settings, Transport};
use crate::config::{Config, Mirror};
use crate::reference::Digest;

/// A registry or one of its mirrors.
pub(crate) struct Endpoint {
    transport: Transport,
    /// If set, it sends the requests instead of this process.
    process: Option<DownloadProcess>,
    /// The path that repository names are appended to, usually `/v2`.
    api_root: String,
    /// The registry that this endpoint mirrors. It is sent as `?ns=`, so that one cache can serve several registries.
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
    /// Creates an endpoint for `server`. `mirror_of` is the registry host that it mirrors, if any.
    pub(super) fn new(
        config: &Config,
        server: &Mirror,
        mirror_of: Option<&str>,
    ) -> Result<Self, RegistryError> {
        let settings = Settings {
            server: server.clone(),
            certificates: config.certificates.clone(),
            proxy: config.proxy.clone(),
        };
        let transport = Transport::new(settings, None)?;
        let process = config.sandbox_program.clone().map(DownloadProcess::new);
        let path = transport.base.path().trim_end_matches('/');
        let is_api_root = server.override_path || path.starts_with("/v2/") || path.ends_with("/v2");
        let api_root = if is_api_root { path.to_owned() } else { format!("{path}/v2") };
        Ok(Self { transport, process, api_root, mirror_of: mirror_of.map(str::to_owned) })
    }

    /// The endpoint's URL, for messages.
    pub(crate) fn url_for_messages(&self) -> String {
        self.transport.base_url()
    }

    pub(crate) fn is_mirror(&self) -> bool {
        self.mirror_of.is_some()
    }

    /// Resolves a tag with HEAD, which Docker Hub does not count as a pull. `None` means that a GET is needed: the
    /// server sends no digest, does not support HEAD, or has an error whose text only a GET returns.
    pub(crate) async fn tag_digest(
        &self,
        repository: &str,
        tag: &str,
        accept: &'static str,
    ) -> Result<Option<Digest>, RegistryError> {
        let what = format!("manifest {repository}:{tag}");
        let request =
            Request { is_head: true, accept: Some(accept.to_owned()), ..Request::get(what) };
        let (head, _) = self.fetch(&request, self.url(repository, "manifests", tag)).await?;
        Ok(head.digest)
    }

    /// Fetches a manifest or index of at most `limit` bytes.
    pub(crate) async fn manifest(
        &self,
        repository: &str,
        selector: &str,
        accept: &'static str,
        limit: usize,
    ) -> Result<Bytes, RegistryError> {
        let what = format!("manifest {repository}:{selector}");
        let request = Request { accept: Some(accept.to_owned()), ..Request::get(what) };
        let bytes = self.read(&request, self.url(repository, "manifests", selector), limit).await?;
        // Harbor's portal and captive portals answer any path with status 200.
        if bytes.trim_ascii_start().starts_with(b"<") {
            return Err(self.transport.unexpected(
                &request.what,
                "received a web page instead of a manifest".to_owned(),
            ));
        }
        Ok(bytes)
    }

    /// Fetches the index of the manifests that refer to `digest` (the OCI referrers API).
    pub(crate) async fn referrers(
        &self,
        repository: &str,
        digest: &str,
        limit: usize,
    ) -> Result<Bytes, RegistryError> {
        let what = format!("referrers of {digest}");
        let url = self.url(repository, "referrers", digest);
        self.read(&Request::get(what), url, limit).await
    }

    /// Fetches a blob of at most `limit` bytes.
    pub(crate) async fn blob(
        &self,
        repository: &str,
        digest: &str,
        limit: usize,
    ) -> Result<Bytes, RegistryError> {
        let what = format!("blob {digest}");
        let url = self.url(repository, "blobs", digest);
        self.read(&Request::get(what), url, limit).await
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
        let (head, body) = self.fetch(&Request { offset, ..Request::get(what) }, url).await?;
        let offset = if head.is_partial { offset } else { 0 };
        let length = head.content_length.map(|rest| offset.saturating_add(rest));
        Ok(BlobResponse { offset, length, body })
    }

    async fn read(
        &self,
        request: &Request,
        url: Url,
        limit: usize,
    ) -> Result<Bytes, RegistryError> {
        let (_, body) = self.fetch(request, url).await?;
        self.transport.read(body, limit, &request.what).await
    }

    async fn fetch(&self, request: &Request, url: Url) -> Result<(Head, Body), RegistryError> {
        match &self.process {
            Some(process) => process.fetch(&self.transport, request, &url).await,
            None => self.transport.fetch(request, url).await,
        }
    }

    fn url(&self, repository: &str, kind: &str, name: &str) -> Url {
        let mut url = self.transport.base.clone();
        url.set_path(&format!("{}/{repository}/{kind}/{name}", self.api_root));
        if let Some(registry) =
            self.mirror_of.as_deref().filter(|registry| *registry != url.authority())
        {
            url.query_pairs_mut().append_pair("ns", registry);
        }
        url
    }
}
