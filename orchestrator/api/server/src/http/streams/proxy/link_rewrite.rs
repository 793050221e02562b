//! URL rewriting for proxied responses. A pod assumes that it is served at the root, but clients reach it under a path
//! prefix.

/// Rewrites a pod's links to go through the proxy.
#[derive(Debug, Clone)]
pub(super) struct LinkRewriter {
    /// The path prefix, such as `/api/v1/namespaces/a/pods/b/proxy`.
    prefix: String,
    /// Host names that the pod may use for itself.
    hosts: [String; 2],
}

impl LinkRewriter {
    pub(super) fn new(prefix: String, hosts: [String; 2]) -> Self {
        Self { prefix, hosts }
    }

    /// Rewrites a link. Returns `None` if it is relative, external or already prefixed.
    pub(super) fn rewrite(&self, link: &str) -> Option<String> {
        let path = self.own_path(link)?;
        let after_prefix = path.strip_prefix(&*self.prefix);
        if after_prefix.is_some_and(|rest| rest.is_empty() || rest.starts_with(['/', '?', '#'])) {
            return None;
        }
        let slash = if path.starts_with('/') { "" } else { "/" };
        Some(format!("{}{slash}{path}", self.prefix))
    }

    /// Returns the path of a link to the pod's own host.
    fn own_path<'a>(&self, link: &'a str) -> Option<&'a str> {
        let strip_scheme = |scheme: &str| {
            let (start, rest) = link.split_at_checked(scheme.len())?;
            start.eq_ignore_ascii_case(scheme).then_some(rest)
        };
        let Some(site) = strip_scheme("http://")
            .or_else(|| strip_scheme("https://"))
            .or_else(|| strip_scheme("//"))
        else {
            return link.starts_with('/').then_some(link);
        };
        let (host, path) = site.split_at(site.find(['/', '?', '#']).unwrap_or(site.len()));
        self.hosts.iter().any(|own_host| !own_host.is_empty() && own_host == host).then_some(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_rewritten_to_the_proxy_prefix() {
        let hosts = ["localhost:6443".to_owned(), "10.244.0.7:80".to_owned()];
        let links = LinkRewriter::new("/api/v1/pods/p/proxy".to_owned(), hosts);
        for (link, expected) in [
            ("/", Some("/api/v1/pods/p/proxy/")),
            ("/a/b?c=/d#e", Some("/api/v1/pods/p/proxy/a/b?c=/d#e")),
            ("/api/v1/pods/p/proxyx", Some("/api/v1/pods/p/proxy/api/v1/pods/p/proxyx")),
            ("http://localhost:6443/a", Some("/api/v1/pods/p/proxy/a")),
            ("HTTPS://10.244.0.7:80?a", Some("/api/v1/pods/p/proxy/?a")),
            ("//localhost:6443", Some("/api/v1/pods/p/proxy/")),
            ("/api/v1/pods/p/proxy", None),
            ("/api/v1/pods/p/proxy/a", None),
            ("a/b", None),
            ("#a", None),
            ("", None),
            ("//evil.example/a", None),
            ("https://localhost/a", None),
            ("mailto:a@b", None),
        ] {
            assert_eq!(links.rewrite(link).as_deref(), expected, "{link}");
        }
    }
}
