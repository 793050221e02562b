//! Reader for the host's apt configuration, if it has one: its Debian mirrors (sources.list(5)) and two options
//! (apt.conf(5)).

use std::fs;
use std::path::{Path, PathBuf};

use super::index::field;

/// A source for one of these releases is a Debian mirror, which also has Debian 12.
const CODENAMES: [&str; 4] = ["bookworm", "trixie", "forky", "sid"];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AptConfig {
    pub(super) main: Vec<String>,
    pub(super) security: Vec<String>,
    /// `Acquire::http::Proxy`.
    pub(super) proxy: Option<String>,
    /// `Acquire::Check-Valid-Until` is false.
    pub(super) ignores_expiry: bool,
}

impl AptConfig {
    /// Reads a directory like `/etc/apt`. Skips unreadable files.
    pub(super) fn read(directory: &Path) -> Self {
        let mut config = Self::default();
        let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
        let list_sorted = |name: &str| {
            let entries = fs::read_dir(directory.join(name)).into_iter().flatten().flatten();
            let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
            paths.sort();
            paths
        };
        for path in
            [directory.join("sources.list")].into_iter().chain(list_sorted("sources.list.d"))
        {
            match path.extension().and_then(|extension| extension.to_str()) {
                Some("list") => read(&path).lines().for_each(|line| config.add_line(line)),
                Some("sources") => config.add_stanzas(&read(&path)),
                _ => {}
            }
        }
        for path in list_sorted("apt.conf.d").into_iter().chain([directory.join("apt.conf")]) {
            if path.extension().is_none_or(|extension| extension == "conf") {
                config.add_options(&read(&path));
            }
        }
        config
    }

    /// `deb [OPTIONS] URI SUITE COMPONENT…`
    fn add_line(&mut self, line: &str) {
        let Some(("deb", rest)) = line.trim().split_once([' ', '\t']) else { return };
        let bracketed = rest.trim_start().strip_prefix('[').and_then(|rest| rest.split_once(']'));
        let (options, rest) = bracketed.unwrap_or(("", rest));
        let key = options.split_whitespace().find_map(|option| option.strip_prefix("signed-by="));
        if let [uri, suite, ..] = rest.split_whitespace().collect::<Vec<_>>()[..] {
            self.add_source(uri, suite, key);
        }
    }

    fn add_stanzas(&mut self, text: &str) {
        let lines: Vec<&str> = text.lines().map(str::trim_end).collect();
        for stanza in lines.split(|line| line.is_empty()).map(|lines| lines.join("\n")) {
            let words = |name| field(&stanza, name).unwrap_or_default().split_whitespace();
            if words("Enabled").any(is_false) || !words("Types").any(|kind| kind == "deb") {
                continue;
            }
            for uri in words("URIs") {
                let key = field(&stanza, "Signed-By");
                words("Suites").for_each(|suite| self.add_source(uri, suite, key));
            }
        }
    }

    fn add_source(&mut self, uri: &str, suite: &str, key: Option<&str>) {
        let (list, codename) = match suite.strip_suffix("-security") {
            Some(codename) => (&mut self.security, codename),
            None => (&mut self.main, suite),
        };
        let uri = uri.trim_end_matches('/').to_owned();
        let is_debian =
            CODENAMES.contains(&codename) && key.is_none_or(|key| key.contains("debian-archive"));
        let is_http = uri.starts_with("http://") || uri.starts_with("https://");
        if is_debian && is_http && !list.contains(&uri) {
            list.push(uri);
        }
    }

    /// Reads statements like `A::B "value";` and `A { B "value"; };`.
    fn add_options(&mut self, mut text: &str) {
        let mut scopes = Vec::<String>::new();
        let mut name = String::new();
        while let Some(first) = text.chars().next() {
            let rest = &text[first.len_utf8()..];
            let skip_past = |end| rest.split_once(end).map_or("", |(_, after)| after);
            text = rest;
            match first {
                '#' => text = skip_past("\n"),
                '/' if rest.starts_with('/') => text = skip_past("\n"),
                '/' if rest.starts_with('*') => text = skip_past("*/"),
                '"' => {
                    let (value, after) = rest.split_once('"').unwrap_or((rest, ""));
                    text = after;
                    self.set(&(scopes.concat() + name.as_str()), value);
                }
                '{' => scopes.push(std::mem::take(&mut name) + "::"),
                '}' => drop(scopes.pop()),
                ';' => name.clear(),
                _ if first.is_whitespace() => {}
                _ => name.push(first.to_ascii_lowercase()),
            }
        }
    }

    fn set(&mut self, name: &str, value: &str) {
        match name {
            "acquire::http::proxy" => self.proxy = value.starts_with("http").then(|| value.into()),
            "acquire::check-valid-until" => self.ignores_expiry = is_false(value),
            _ => {}
        }
    }
}

fn is_false(value: &str) -> bool {
    ["false", "no", "off", "0"].iter().any(|word| word.eq_ignore_ascii_case(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_enabled_debian_sources_and_active_options_are_read() {
        let directory = tempfile::tempdir().expect("a directory");
        for (name, text) in [
            (
                "sources.list",
                "# deb http://old/debian bookworm main\ndeb [ arch=amd64 ] http://a/debian/ trixie main\n\
                 deb-src http://source/debian trixie main\ndeb http://ubuntu/ubuntu noble main\n\
                 deb [signed-by=/etc/docker.gpg] https://docker/debian bookworm stable\ndeb cdrom:x bookworm main\n",
            ),
            (
                "sources.list.d/debian.sources",
                "Types: deb\r\n# URIs: http://old\r\nURIs: http://b/debian\r\n http://a/debian\r\nSuites: bookworm\r\n\r\n\
                 types: deb deb-src\nuris: https://b/security\nsuites: bookworm-security\nSigned-By: /k/debian-archive-keyring.gpg\n\n\
                 Types: deb\nURIs: http://off/debian\nSuites: bookworm\nEnabled: no\n",
            ),
            (
                "apt.conf.d/01proxy",
                "Acquire::http { Proxy \"http://p:3142\"; };\n// Acquire::http::Proxy \"http://old\";\n\
                 /* Acquire::http::Proxy \"http://old\"; */ Acquire::Check-Valid-Until \"false\";",
            ),
            ("apt.conf.d/02proxy.bak", "Acquire::http::Proxy \"http://old\";"),
        ] {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("created");
            fs::write(path, text).expect("written");
        }
        let expected = AptConfig {
            main: vec!["http://a/debian".into(), "http://b/debian".into()],
            security: vec!["https://b/security".into()],
            proxy: Some("http://p:3142".into()),
            ignores_expiry: true,
        };
        assert_eq!(AptConfig::read(directory.path()), expected);
        assert_eq!(AptConfig::read(&directory.path().join("absent")), AptConfig::default());
    }
}
