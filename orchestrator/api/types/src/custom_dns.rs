//! Custom names in cluster DNS, from the Corefile fragments that k3s reads: `hosts`, `rewrite name` and `forward`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde_json::Value;

/// The ConfigMap in `kube-system`.
pub const CONFIG_MAP: &str = "coredns-custom";
/// Directives and options that change no answer.
const IGNORED: [&str; 9] =
    ["cache", "errors", "fallthrough", "loadbalance", "log", "loop", "no_reverse", "reload", "ttl"];

/// Names are in lower case, without the trailing dot. One that starts with `*.` stands for all subdomains.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct CustomDns {
    pub hosts: BTreeMap<String, Vec<IpAddr>>,
    pub aliases: BTreeMap<String, String>,
    pub stubs: BTreeMap<String, Vec<SocketAddr>>,
    /// The lines that have no effect.
    pub warnings: Vec<String>,
}

impl CustomDns {
    #[must_use]
    pub fn parse(config_map: &Value) -> Self {
        let mut custom = Self::default();
        for (key, text) in config_map["data"].as_object().into_iter().flatten() {
            match key.rsplit('.').next() {
                Some(ending @ ("server" | "override")) => {
                    custom.add_file(key, text.as_str().unwrap_or_default(), ending == "override");
                }
                _ => custom.warnings.push(format!(
                    "data[{key}] has no effect: its name must end with .server or .override"
                )),
            }
        }
        custom
    }

    /// Reads one Corefile fragment, and adds a warning for each statement that is not supported. An `.override`
    /// fragment is inside the server block of the root zone.
    fn add_file(&mut self, key: &str, text: &str, is_in_root_block: bool) {
        let text = text.trim_start_matches('\u{feff}').to_ascii_lowercase();
        // The arguments of the blocks that are open, outermost first.
        let mut blocks: Vec<Vec<&str>> =
            if is_in_root_block { vec![vec!["."]] } else { Vec::new() };
        for (index, line) in text.lines().enumerate() {
            let words: Vec<&str> =
                line.split('#').next().unwrap_or_default().split_whitespace().collect();
            for statement in words.split_inclusive(|word| ["{", "}"].contains(word)) {
                let arguments = statement
                    .strip_suffix(&["{"])
                    .or_else(|| statement.strip_suffix(&["}"]))
                    .unwrap_or(statement);
                let opens_block = statement.ends_with(&["{"]);
                let is_header = blocks.is_empty() && opens_block;
                if !arguments.is_empty()
                    && !is_header
                    && self.add_statement(&blocks, arguments).is_none()
                {
                    self.warnings.push(format!(
                        "data[{key}], line {}: `{:.80}` is not supported and has no effect",
                        index + 1,
                        arguments.join(" ")
                    ));
                }
                if opens_block {
                    blocks.push(arguments.to_vec());
                } else if statement.ends_with(&["}"]) {
                    blocks.pop();
                }
            }
        }
    }

    /// Applies one statement inside the open `blocks`, of which the first is the server block and the second a
    /// directive. Returns `None` if it is not supported.
    fn add_statement(&mut self, blocks: &[Vec<&str>], words: &[&str]) -> Option<()> {
        let directive = blocks.get(1).and_then(|block| block.first().copied());
        match (directive, words) {
            (_, [word, ..]) if IGNORED.contains(word) => {}
            (None, ["hosts"] | ["rewrite"] | ["rewrite", "stop"])
            | (Some("cache"), _)
            | (Some("rewrite"), ["answer", ..]) => {}
            (Some("hosts"), [address, names @ ..]) if !names.is_empty() => {
                let address = address.parse().ok()?;
                for name in names {
                    self.hosts.entry(parse_name(name)?).or_default().push(address);
                }
            }
            (
                None,
                ["rewrite", "name", rule @ ..]
                | ["rewrite", "stop" | "continue", "name", rule @ ..],
            )
            | (Some("rewrite"), ["name", rule @ ..]) => {
                let (name, target) = parse_rewrite(rule)?;
                self.aliases.entry(name).or_insert(target);
            }
            (None, ["forward", from, servers @ ..]) if !servers.is_empty() => {
                let parse_server = |text: &&str| {
                    text.parse().ok().or_else(|| Some(SocketAddr::new(text.parse().ok()?, 53)))
                };
                let servers: Vec<SocketAddr> =
                    servers.iter().map(parse_server).collect::<Option<_>>()?;
                let zones = if *from == "." { blocks.first()? } else { std::slice::from_ref(from) };
                for zone in zones {
                    self.stubs.insert(parse_name(zone.trim_end_matches(":53"))?, servers.clone());
                }
            }
            _ => return None,
        }
        Some(())
    }
}

/// Parses the arguments of `rewrite name` into a name and its target. The only supported regex matches all subdomains
/// of a domain.
fn parse_rewrite(rule: &[&str]) -> Option<(String, String)> {
    match rule.strip_suffix(&["answer", "auto"]).unwrap_or(rule) {
        [name, target] | ["exact", name, target] => parse_name(name).zip(parse_name(target)),
        ["regex", pattern, target] => {
            let pattern =
                pattern.trim_start_matches('^').trim_end_matches(['$', '?']).replace(r"\.", ".");
            let domain = ["(.*).", "(.+).", ".*.", ".+."]
                .iter()
                .find_map(|start| pattern.strip_prefix(start))?;
            parse_name(&format!("*.{domain}")).zip(parse_name(target))
        }
        _ => None,
    }
}

fn parse_name(text: &str) -> Option<String> {
    let name = text.trim_end_matches('.');
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    (name.len() <= 253 && name.strip_prefix("*.").unwrap_or(name).split('.').all(is_label))
        .then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fragments_are_read_and_unsupported_lines_are_named() {
        let custom = CustomDns::parse(&serde_json::json!({"data": {
            "home.server": "home.test:53 {\r\n hosts { 192.0.2.9 Git.home.test. } # NAS\r\n forward . 192.0.2.53\r\n}\r\n",
            "apps.override": "rewrite name a.test b.test\nrewrite stop {\n name regex (.*)\\.apps\\.test\\.$ c.test\n answer auto\n}\nwhoami",
        }}));
        assert_eq!(
            format!("{:?} {:?} {:?}", custom.hosts, custom.aliases, custom.stubs),
            r#"{"git.home.test": [192.0.2.9]} {"*.apps.test": "c.test", "a.test": "b.test"} {"home.test": [192.0.2.53:53]}"#
        );
        assert_eq!(
            custom.warnings,
            ["data[apps.override], line 6: `whoami` is not supported and has no effect"]
        );
    }
}
