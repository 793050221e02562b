//! HTTP transport for one endpoint: TLS settings, redirects and authorization.
//!
//! Each origin in a redirect chain is authorized separately. The password is used only for challenges from the endpoint
//! itself; another origin gets an anonymous token from its own token server. A token is sent only to the origin that
//! asked for it.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use podium_std_ext::MutexExt as _;
use podium_tls::{Proxy, TrustStore};
use reqwest::header::{ACCEPT, HeaderMap, LOCATION, RANGE, WWW_AUTHENTICATE};
use reqwest::redirect::Policy;
use reqwest::{Client, Method, Response, StatusCode, Url};
use serde::{Deserialize, Serialize};

use super::auth::{Authorization, Challenge, Token, pull_scope};
use super::{RegistryError, metadata};
use crate::config::{Credential, Mirror};
use crate::reference::Digest;

/// Connect timeout. A registry that does not accept a connection in this time is considered down.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Read timeout. A registry that sends nothing for this long has hung, because even slow links deliver some data.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of redirects, the same as in Go's HTTP client.
const REDIRECTS_MAX: usize = 10;
/// Maximum size of error bodies and token responses.
const SMALL_BYTES_MAX: usize = 1 << 20;

/// The connections and tokens of one endpoint, for one repository.
pub(super) struct Transport {
    pub(super) base: Url,
    pub(super) settings: Settings,
    /// The system's CAs, if they were loaded in advance.
    system_trust: Option<TrustStore>,
    /// The HTTP client for the endpoint's origin, if the endpoint has its own CA. Clients are built on first use,
    /// because most fallback endpoints are never contacted.
    pinned_client: OnceLock<Result<Client, ClientError>>,
    /// The HTTP client for all other requests.
    default_client: OnceLock<Result<Client, ClientError>>,
    /// The cached `Authorization` values, by origin.
    authorizations: Mutex<BTreeMap<String, Authorization>>,
}

#[derive(Debug, thiserror::Error)]
enum ClientError {
    #[error(transparent)]
    Ca(#[from] podium_tls::NoCertificate),
    #[error(transparent)]
    Build(#[from] reqwest::Error),
}

#[derive(Serialize, Deserialize)]
pub(super) struct Settings {
    pub(super) server: Mirror,
    pub(super) certificates: String,
    pub(super) proxy: Proxy,
}

/// The parts of a request that a redirect leaves unchanged.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) is_head: bool,
    pub(super) accept: Option<String>,
    /// The first byte that is wanted.
    pub(super) offset: u64,
    /// The requested object, for error messages.
    pub(super) what: String,
}

/// What a pull uses of a response's status and headers.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) is_partial: bool,
    pub(super) content_length: Option<u64>,
    pub(super) digest: Option<Digest>,
}

pub(super) type Body = BoxStream<'static, Result<Bytes, RegistryError>>;

impl Request {
    pub(super) fn get(what: String) -> Self {
        Self { what, ..Self::default() }
    }
}

impl Transport {
    pub(super) fn new(
        settings: Settings,
        system_trust: Option<TrustStore>,
    ) -> Result<Self, RegistryError> {
        let server = &settings.server;
        let invalid = |reason| RegistryError::Configuration { place: server.url.clone(), reason };
        let base = Url::parse(server.url.trim_end_matches('/'))
            .map_err(|error| invalid(format!("not a URL: {error}")))?;
        if !matches!(base.scheme(), "https" | "http") {
            return Err(invalid("not an http or https URL".to_owned()));
        }
        Ok(Self {
            base,
            settings,
            system_trust,
            pinned_client: OnceLock::new(),
            default_client: OnceLock::new(),
            authorizations: Mutex::default(),
        })
    }

    /// The endpoint's URL without a trailing slash.
    pub(super) fn base_url(&self) -> String {
        self.base.as_str().trim_end_matches('/').to_owned()
    }

    /// Returns a successful response. A HEAD request that fails permanently gets an empty one, because only a GET
    /// returns the error's text.
    pub(super) async fn fetch(
        &self,
        request: &Request,
        url: Url,
    ) -> Result<(Head, Body), RegistryError> {
        let response = self.send(request, url).await?;
        let response = match self.check(response, &request.what).await {
            Err(error) if request.is_head && error.retry_after().is_none() => {
                return Ok((Head::default(), futures::stream::empty().boxed()));
            }
            result => result?,
        };
        let digest = response.headers().get("docker-content-digest");
        let head = Head {
            is_partial: response.status() == StatusCode::PARTIAL_CONTENT,
            content_length: response.content_length(),
            digest: digest.and_then(|digest| digest.to_str().ok()?.parse().ok()),
        };
        Ok((head, self.body(response, &request.what)))
    }

    fn body(&self, response: Response, what: &str) -> Body {
        let place = self.base_url();
        let what = what.to_owned();
        response
            .bytes_stream()
            .map_err(move |error| {
                RegistryError::from_request(place.clone(), what.clone(), &error, false)
            })
            .boxed()
    }

    /// Sends a request. Follows redirects, answering one authentication challenge at each hop, and returns the last
    /// response whatever its status.
    async fn send(&self, request: &Request, mut url: Url) -> Result<Response, RegistryError> {
        for _ in 0..=REDIRECTS_MAX {
            let origin = url.origin().ascii_serialization();
            let cached = self.authorizations().get(&origin).cloned();
            let mut response = self.send_once(request, &url, cached.as_ref()).await?;
            if response.status() == StatusCode::UNAUTHORIZED
                && let Some(fresh) = self.authorize(&url, response.headers(), &request.what).await?
            {
                self.authorizations().insert(origin, fresh.clone());
                response = self.send_once(request, &url, Some(&fresh)).await?;
            }
            let Some(next) = redirect_target(&response) else { return Ok(response) };
            url = next;
        }
        Err(self.unexpected(&request.what, format!("more than {REDIRECTS_MAX} redirects")))
    }

    /// Turns an unsuccessful response into an error.
    async fn check(&self, response: Response, what: &str) -> Result<Response, RegistryError> {
        if response.status().is_success() {
            return Ok(response);
        }
        let status = response.status();
        let headers = response.headers().clone();
        let what = self.describe(what, response.url());
        let body =
            self.read(self.body(response, &what), SMALL_BYTES_MAX, &what).await.unwrap_or_default();
        Err(RegistryError::from_response(self.base_url(), what, status, &headers, &body))
    }

    /// Reads a body of at most `limit` bytes.
    pub(super) async fn read(
        &self,
        mut body: Body,
        limit: usize,
        what: &str,
    ) -> Result<Bytes, RegistryError> {
        let mut bytes = Vec::new();
        while let Some(chunk) = body.try_next().await? {
            if bytes.len() + chunk.len() > limit {
                return Err(self
                    .unexpected(what, format!("the response exceeds the limit of {limit} bytes")));
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes.into())
    }

    pub(super) fn unexpected(&self, what: &str, reason: String) -> RegistryError {
        RegistryError::Answer { place: self.base_url(), what: what.to_owned(), reason }
    }

    /// Sends a request to `url`, without following redirects or answering challenges.
    async fn send_once(
        &self,
        Request { is_head, accept, offset, what }: &Request,
        url: &Url,
        authorization: Option<&Authorization>,
    ) -> Result<Response, RegistryError> {
        metadata::check_url(url).map_err(|error| self.unexpected(what, error.to_string()))?;
        let method = if *is_head { Method::HEAD } else { Method::GET };
        let mut request = self.client(url)?.request(method, url.clone());
        if let Some(accept) = accept {
            request = request.header(ACCEPT, accept);
        }
        if *offset > 0 {
            request = request.header(RANGE, format!("bytes={offset}-"));
        }
        let request = match authorization {
            Some(Authorization::Basic(login)) => {
                request.basic_auth(&login.username, Some(&login.password))
            }
            Some(Authorization::Bearer(token)) => request.bearer_auth(token),
            None => request,
        };
        request.send().await.map_err(|error| {
            // A redirect's query may be a signature.
            let error = error.without_url();
            let is_proxied = self.settings.proxy.intercept(url).is_some();
            RegistryError::from_request(
                self.base_url(),
                self.describe(what, url),
                &error,
                is_proxied,
            )
        })
    }

    /// Answers the authentication challenge of a 401 response from `url`. Returns `None` if there is no way to answer
    /// it.
    async fn authorize(
        &self,
        url: &Url,
        headers: &HeaderMap,
        what: &str,
    ) -> Result<Option<Authorization>, RegistryError> {
        let Mirror { username, password, .. } = &self.settings.server;
        let basic = match username {
            Some(username) if is_same_server(&self.base, url) => {
                Some(Authorization::Basic(Credential {
                    username: username.clone(),
                    password: password.clone().unwrap_or_default(),
                }))
            }
            Some(_) | None => None,
        };
        // Prefer a token to sending the password.
        let challenge = (headers.get_all(WWW_AUTHENTICATE).iter())
            .filter_map(|header| Challenge::read(header.to_str().ok()?))
            .min_by_key(|challenge| *challenge == Challenge::Basic);
        let (realm, service, scope) = match challenge {
            None => return Ok(None),
            Some(Challenge::Basic) => return Ok(basic),
            Some(Challenge::Bearer { realm, service, scope }) => (realm, service, scope),
        };
        let invalid =
            |expected| self.unexpected(what, format!("token server {realm:?} is not {expected}"));
        let mut realm = url.join(&realm).map_err(|_| invalid("a URL"))?;
        if realm.scheme() != "https" && url.scheme() == "https" {
            return Err(invalid("https"));
        }
        let scope = scope.filter(|scope| !scope.is_empty()).or_else(|| pull_scope(url.path()));
        let scopes = scope.as_deref().unwrap_or_default().split_whitespace();
        realm.query_pairs_mut().extend_pairs(scopes.map(|scope| ("scope", scope)));
        realm.query_pairs_mut().extend_pairs(service.map(|service| ("service", service)));
        Ok(Some(Authorization::Bearer(self.fetch_token(&realm, basic.as_ref(), what).await?)))
    }

    /// Fetches a bearer token from `realm`. The password is not sent to other servers that it redirects to.
    async fn fetch_token(
        &self,
        realm: &Url,
        basic: Option<&Authorization>,
        what: &str,
    ) -> Result<String, RegistryError> {
        let request = Request::get(what.to_owned());
        let mut response = self.send_once(&request, realm, basic).await?;
        for _ in 0..REDIRECTS_MAX {
            let Some(url) = redirect_target(&response) else { break };
            let basic = if is_same_server(realm, &url) { basic } else { None };
            response = self.send_once(&request, &url, basic).await?;
        }
        let response = self.check(response, what).await?;
        let body = self.read(self.body(response, what), SMALL_BYTES_MAX, what).await?;
        let token = serde_json::from_slice::<Token>(&body).ok().and_then(Token::value);
        token.ok_or_else(|| self.unexpected(what, "the token server sent no token".to_owned()))
    }

    /// Returns the HTTP client for a URL. An endpoint's own CA replaces the public CAs for that endpoint only; its
    /// token server and blob storage may use either.
    fn client(&self, url: &Url) -> Result<&Client, RegistryError> {
        let client = match &self.settings.server.ca {
            Some(ca) if is_same_server(&self.base, url) => {
                self.pinned_client.get_or_init(|| self.build_client(Some(ca)))
            }
            Some(_) | None => self.default_client.get_or_init(|| self.build_client(None)),
        };
        client.as_ref().map_err(|error| RegistryError::Configuration {
            place: self.base_url(),
            reason: error.to_string(),
        })
    }

    /// Builds a client that trusts only `pinned_ca`, or else the system's CAs and all configured ones.
    fn build_client(&self, pinned_ca: Option<&str>) -> Result<Client, ClientError> {
        let Settings { server, certificates, proxy } = &self.settings;
        let trust = match pinned_ca {
            _ if server.skip_verify => TrustStore::skip_verify(),
            Some(ca) => TrustStore::only(ca)?,
            None => {
                let system = self.system_trust.clone().unwrap_or_else(TrustStore::system);
                system.and(certificates).and(server.ca.as_deref().unwrap_or_default())
            }
        };
        let builder = podium_tls::http_client(trust, proxy)
            .redirect(Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(READ_TIMEOUT)
            .dns_resolver(metadata::Resolver);
        Ok(builder.build()?)
    }

    /// Describes a request for an error message. Names the server if it is not the endpoint, because firewalls often
    /// allow a registry but not its CDN.
    fn describe(&self, what: &str, url: &Url) -> String {
        if url.origin() == self.base.origin() {
            return what.to_owned();
        }
        format!("{what} (at {})", url.origin().ascii_serialization())
    }

    fn authorizations(&self) -> MutexGuard<'_, BTreeMap<String, Authorization>> {
        self.authorizations.lock_unpoisoned()
    }
}

/// Whether `url` has the origin of `base`, or is its upgrade to HTTPS.
fn is_same_server(base: &Url, url: &Url) -> bool {
    (url.host_str(), url.port()) == (base.host_str(), base.port())
        && [base.scheme(), "https"].contains(&url.scheme())
}

fn redirect_target(response: &Response) -> Option<Url> {
    if !response.status().is_redirection() {
        return None;
    }
    let location = response.headers().get(LOCATION)?;
    let url = response.url().join(location.to_str().ok()?).ok();
    url.filter(|url| matches!(url.scheme(), "https" | "http"))
}
