//! Mirror selection: the URLs and the proxy through which the Debian archive is reached.

use std::path::Path;

use anyhow::{Result, ensure};
use podium_tls::{Proxy, Url};

use super::apt_config::AptConfig;
use crate::lock::Input;

/// Debian's content delivery network. Plain HTTP is apt's default too: hashes and signatures authenticate every file.
const DEFAULT: &str = "http://deb.debian.org/debian";
const SNAPSHOT: &str = "https://snapshot.debian.org";

/// Where Debian's files are downloaded from.
#[derive(Clone, Debug)]
pub struct Mirrors {
    /// Mirrors of the main archive, in order of preference.
    main: Vec<String>,
    security: Vec<String>,
    snapshot: String,
    apt: AptConfig,
}

impl Mirrors {
    /// Uses `mirror`, else `PODIUM_DEBIAN_MIRROR`, else the Debian mirrors in `/etc/apt` followed by `deb.debian.org`.
    ///
    /// # Errors
    /// Fails if a setting is not an HTTP(S) URL.
    pub fn of_host(mirror: Option<&str>) -> Result<Self> {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        Self::select(mirror, variable, AptConfig::read(Path::new("/etc/apt")))
    }

    /// Chooses the mirrors of each archive. `--mirror` takes precedence over the environment `variable`s. Without
    /// either, the mirrors are apt's, followed by Debian's default.
    pub(super) fn select(
        mirror: Option<&str>,
        variable: impl Fn(&str) -> Option<String>,
        apt: AptConfig,
    ) -> Result<Self> {
        let setting = |name: &str| variable(name).map(|url| base_url(name, &url)).transpose();
        let mirror = match mirror {
            Some(url) => Some(base_url("--mirror", url)?),
            None => setting("PODIUM_DEBIAN_MIRROR")?,
        };
        let security = setting("PODIUM_DEBIAN_SECURITY_MIRROR")?
            .or_else(|| mirror.as_ref().map(|url| format!("{url}-security")));
        let mirror_list =
            |chosen: Option<String>, configured: &[String], default: String| match chosen {
                Some(url) => vec![url],
                None if configured.contains(&default) => configured.to_vec(),
                None => [configured, &[default]].concat(),
            };
        Ok(Self {
            main: mirror_list(mirror, &apt.main, DEFAULT.to_owned()),
            security: mirror_list(security, &apt.security, format!("{DEFAULT}-security")),
            snapshot: setting("PODIUM_DEBIAN_SNAPSHOT")?.unwrap_or_else(|| SNAPSHOT.to_owned()),
            apt,
        })
    }

    pub(super) fn package_urls(&self, Input { path, sha1, .. }: &Input) -> Vec<String> {
        let mirrors = if path.starts_with("pool/updates/") { &self.security } else { &self.main };
        let mut urls = Vec::new();
        if !path.is_empty() {
            urls.extend(mirrors.iter().map(|mirror| format!("{mirror}/{path}")));
        }
        if !sha1.is_empty() {
            urls.push(format!("{}/file/{sha1}", self.snapshot));
        }
        urls
    }

    /// Returns the URLs of a file in a suite's directory that has any of these names.
    pub(super) fn index_urls(&self, suite: &str, names: &[String]) -> Vec<String> {
        let mirrors = if suite.ends_with("-security") { &self.security } else { &self.main };
        let urls = |url| names.iter().map(move |name| format!("{url}/dists/{suite}/{name}"));
        mirrors.iter().flat_map(urls).collect()
    }

    /// The proxy variables take precedence over apt's proxy, which is often a package cache that supports only plain
    /// HTTP.
    pub(super) fn proxy(&self, url: &str) -> Proxy {
        let variables = Proxy::from_env();
        let is_unproxied_http =
            |url: Url| url.scheme() == "http" && variables.intercept(&url).is_none();
        match &self.apt.proxy {
            Some(proxy) if Url::parse(url).is_ok_and(is_unproxied_http) => {
                let exceptions = ["NO_PROXY", "no_proxy"].into_iter().flat_map(std::env::var);
                Proxy::new(proxy, &exceptions.collect::<Vec<_>>())
            }
            _ => variables,
        }
    }

    pub(super) fn checks_expiry(&self) -> bool {
        !self.apt.ignores_expiry
    }
}

fn base_url(setting: &str, url: &str) -> Result<String> {
    let is_http = Url::parse(url).is_ok_and(|url| matches!(url.scheme(), "http" | "https"));
    ensure!(is_http, "{setting}: {:?} is not an HTTP(S) URL", super::http::redact(url));
    Ok(url.trim().trim_end_matches('/').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(mirrors: &Mirrors, path: &str) -> Vec<String> {
        mirrors.package_urls(&Input { path: path.into(), sha1: "ab".into(), ..Input::default() })
    }

    #[test]
    fn mirrors_of_apt_precede_the_default_and_the_snapshot_archive() {
        let apt = AptConfig { main: vec!["http://a/debian".into()], ..AptConfig::default() };
        let mirrors = Mirrors::select(None, |_| None, apt).expect("valid");
        let snapshot = "https://snapshot.debian.org/file/ab";
        assert_eq!(
            urls(&mirrors, "pool/x"),
            ["http://a/debian/pool/x", "http://deb.debian.org/debian/pool/x", snapshot]
        );
        assert_eq!(
            urls(&mirrors, "pool/updates/x"),
            ["http://deb.debian.org/debian-security/pool/updates/x", snapshot]
        );
    }

    #[test]
    fn chosen_mirror_replaces_all_others() {
        let apt = AptConfig { main: vec!["http://a/debian".into()], ..AptConfig::default() };
        let variable = |name: &str| (!name.contains("SECURITY")).then(|| "http://v".to_owned());
        let mirrors = Mirrors::select(Some("https://m/debian/"), variable, apt).expect("valid");
        assert_eq!(urls(&mirrors, "pool/x"), ["https://m/debian/pool/x", "http://v/file/ab"]);
        assert_eq!(urls(&mirrors, "pool/updates/x")[0], "https://m/debian-security/pool/updates/x");
        let error = Mirrors::select(Some("m/debian"), variable, AptConfig::default()).unwrap_err();
        assert_eq!(error.to_string(), r#"--mirror: "m/debian" is not an HTTP(S) URL"#);
    }
}
