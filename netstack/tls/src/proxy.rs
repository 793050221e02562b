//! HTTP proxy selection, following the conventions of `HTTPS_PROXY` and `NO_PROXY` in Go programs.
//!
//! On a machine, PID 1 sets these variables from `machine.proxy`. Loopback destinations never use the proxy.

use std::fmt;
use std::net::IpAddr;

use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use reqwest::Url;
use serde::{Deserialize, Serialize};

/// Proxy settings; the default is no proxy. `Debug` omits the URLs, which may contain a password.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proxy {
    http: String,
    https: String,
    /// The hosts that bypass the proxy, comma-separated as in `NO_PROXY`.
    except: String,
}

impl Proxy {
    /// Uses one proxy for both HTTP and HTTPS. `except` lists what bypasses it: hosts and domains (each with an
    /// optional port), CIDR networks, or `*`.
    #[must_use]
    pub fn new(url: &str, except: &[String]) -> Self {
        Self { http: url.to_owned(), https: url.to_owned(), except: except.join(",") }
    }

    /// Reads `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY`, or their lowercase forms.
    #[must_use]
    pub fn from_env() -> Self {
        let read = |names: &[&str]| {
            let names = names.iter().flat_map(|name| [name.to_uppercase(), (*name).to_owned()]);
            names.flat_map(std::env::var).find(|value| !value.is_empty()).unwrap_or_default()
        };
        Self {
            http: read(&["http_proxy", "all_proxy"]),
            https: read(&["https_proxy", "all_proxy"]),
            except: read(&["no_proxy"]),
        }
    }

    /// The proxy's address and credentials for a request to `url`, or `None` for a direct connection.
    #[must_use]
    pub fn intercept(&self, url: &Url) -> Option<Intercept> {
        let host = url.host_str()?;
        let port = url.port_or_known_default()?;
        // The matcher knows neither ports nor `*.domain`, and applies `*` to names only.
        let suffix = format!(":{port}");
        let except: Vec<&str> = (self.except.split(',').map(str::trim))
            .flat_map(|entry| [entry, entry.strip_suffix(&suffix).unwrap_or(entry)])
            .map(|entry| entry.trim_start_matches("*.").trim_matches(['[', ']']))
            .collect();
        if Self::is_loopback(url) || except.contains(&"*") {
            return None;
        }
        let matcher = Matcher::builder().all(self.url_for(url)).no(except.join(",")).build();
        matcher.intercept(&format!("{}://{host}", url.scheme()).parse().ok()?)
    }

    /// Whether the URL's host is `localhost` or a loopback address.
    #[must_use]
    pub fn is_loopback(url: &Url) -> bool {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
    }

    /// Converts these proxy settings for a reqwest client that is not built by [`crate::http_client`].
    #[must_use]
    pub fn for_reqwest(&self) -> reqwest::Proxy {
        let proxy = self.clone();
        reqwest::Proxy::custom(move |url| proxy.intercept(url).map(|_| proxy.url_for(url)))
    }

    fn url_for(&self, destination: &Url) -> String {
        if destination.scheme() == "https" { self.https.clone() } else { self.http.clone() }
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Proxy").field("except", &self.except).finish_non_exhaustive()
    }
}
