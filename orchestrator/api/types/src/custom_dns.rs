//! Custom names in cluster DNS, from the Corefile fragments that k3s reads: `hosts`, `rewrite name`, `template` and `forward`.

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
    /// A target that starts with `*.` keeps the labels that the name's `*` stands for.
    pub aliases: BTreeMap<String, String>,
    /// The servers that replace those of the machine.
    pub upstreams: Vec<SocketAddr>,
    pub stubs: BTreeMap<String, Vec<SocketAddr>>,
    /// The lines that have no effect.
    pub warnings: Vec<String>,
}

/// A `template` block that is being read.
#[derive(Default)]
struct Template {
    /// The names of its `match` statements. Without any, it answers for its zones.
    names: Vec<String>,
    addresses: Vec<IpAddr>,
    alias: Option<String>,
    /// Whether a statement is not supported. The block then has no effect, because it might answer too many names.
    is_unsupported: bool,
}

impl Template {
    fn add_statement(&mut self, words: &[&str]) -> Option<()> {
        match words {
            [word, ..] if IGNORED.contains(word) => {}
            ["match", pattern] => self.names.push(parse_pattern(pattern.trim_matches('"'))?),
            ["answer", "\"{{", ".name", "}}", .., kind, data]
            | ["answer", "\"{{.name}}", .., kind, data] => {
                let data = data.trim_end_matches('"');
                match *kind {
                    "a" | "aaaa" => self.addresses.push(data.parse().ok()?),
                    "cname" => self.alias = Some(parse_name(data)?),
                    _ => return None,
                }
            }
            _ => return None,
        }
        Some(())
    }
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
        let mut template = Template::default();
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
                let is_in_template =
                    blocks.get(1).is_some_and(|block| block.first() == Some(&"template"));
                let added = match arguments {
                    [] => Some(()),
                    _ if is_header => Some(()),
                    _ if is_in_template => template.add_statement(arguments),
                    _ => self.add_statement(&blocks, arguments),
                };
                if added.is_none() {
                    template.is_unsupported |= is_in_template;
                    self.warnings.push(format!(
                        "data[{key}], line {}: `{:.80}` is not supported and has no effect",
                        index + 1,
                        arguments.join(" ")
                    ));
                }
                if opens_block {
                    blocks.push(arguments.to_vec());
                } else if statement.ends_with(&["}"]) {
                    if is_in_template {
                        self.add_template(&blocks, std::mem::take(&mut template));
                    }
                    blocks.pop();
                }
            }
        }
    }

    /// Applies the block `template CLASS TYPE ZONE...`, which is the second of `blocks`.
    fn add_template(&mut self, blocks: &[Vec<&str>], template: Template) {
        let Template { mut names, addresses, alias, is_unsupported } = template;
        let [server_zones, arguments, ..] = blocks else { return };
        if is_unsupported {
            return;
        }
        if names.is_empty() {
            let own_zones = arguments.get(3..).filter(|zones| !zones.is_empty());
            let zones = own_zones
                .unwrap_or(server_zones)
                .iter()
                .filter_map(|zone| parse_name(zone.trim_end_matches(":53")));
            names = zones.flat_map(|zone| [format!("*.{zone}"), zone]).collect();
        }
        if names.is_empty() {
            self.warnings.push(format!(
                "`{:.80}` has no effect: it needs a zone or a match",
                arguments.join(" ")
            ));
        }
        for name in names {
            if let Some(alias) = &alias {
                self.aliases.entry(name).or_insert_with(|| alias.clone());
            } else if !addresses.is_empty() {
                self.hosts.entry(name).or_default().extend(&addresses);
            }
        }
    }

    /// Applies one statement inside the open `blocks`, of which the first is the server block and the second a
    /// directive. Returns `None` if it is not supported.
    fn add_statement(&mut self, blocks: &[Vec<&str>], words: &[&str]) -> Option<()> {
        let directive = blocks.get(1).and_then(|block| block.first().copied());
        match (directive, words) {
            (_, [word, ..]) if IGNORED.contains(word) => {}
            (None, ["hosts"] | ["rewrite"] | ["rewrite", "stop"] | ["template", _, _, ..])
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
                for zone in zones.iter().map(|zone| zone.trim_end_matches(":53")) {
                    if zone == "." {
                        self.upstreams.clone_from(&servers);
                    } else {
                        self.stubs.insert(parse_name(zone)?, servers.clone());
                    }
                }
            }
            _ => return None,
        }
        Some(())
    }
}

/// Parses the arguments of `rewrite name` into a name and its target.
fn parse_rewrite(rule: &[&str]) -> Option<(String, String)> {
    let parse_target = |target: &str| parse_name(target).filter(|target| !target.starts_with('*'));
    let to_wildcard = |suffix: &str| parse_name(&format!("*.{}", suffix.trim_start_matches('.')));
    match rule.strip_suffix(&["answer", "auto"]).unwrap_or(rule) {
        [name, target] | ["exact", name, target] => parse_name(name).zip(parse_target(target)),
        ["suffix", suffix, target] => to_wildcard(suffix).zip(to_wildcard(target)),
        ["regex", pattern, target] => match target.strip_prefix("{1}.") {
            Some(domain) => {
                parse_pattern(pattern).filter(|name| name.starts_with('*')).zip(to_wildcard(domain))
            }
            None => parse_pattern(pattern).zip(parse_target(target)),
        },
        _ => None,
    }
}

/// Parses a regular expression for one name, or for all subdomains of a domain.
fn parse_pattern(pattern: &str) -> Option<String> {
    let text = pattern
        .trim_start_matches('^')
        .trim_end_matches(['$', '?'])
        .replace(r"\.", ".")
        .replace("[.]", ".");
    let domain = ["(.*).", "(.+).", ".*.", ".+."].iter().find_map(|start| text.strip_prefix(start));
    match domain {
        Some(domain) => parse_name(&format!("*.{domain}")),
        None => parse_name(&text).filter(|_| pattern.starts_with('^')),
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
    fn templates_suffixes_and_upstreams_are_read() {
        let text = r#"forward . 192.0.2.53
            rewrite name suffix .old.test .new.test
            rewrite name regex (.*)\.a\.test {1}.b.test
            template IN A lan.test {
              answer "{{ .Name }} 60 IN A 192.0.2.7"
            }
            template IN ANY {
              match "^(.*)\.c\.test\.$"
              answer "{{ .Name }} 60 IN CNAME proxy.test."
              fallthrough
            }
            template IN A narrow.test {
              answer "{{ .Name }} 60 IN A 192.0.2.8"
              match ^ip-[0-9]+
            }"#;
        let custom = CustomDns::parse(&serde_json::json!({"data": {"a.override": text}}));
        assert_eq!(
            format!("{:?} {:?}", custom.hosts, custom.upstreams),
            r#"{"*.lan.test": [192.0.2.7], "lan.test": [192.0.2.7]} [192.0.2.53:53]"#
        );
        assert_eq!(
            format!("{:?}", custom.aliases),
            r#"{"*.a.test": "*.b.test", "*.c.test": "proxy.test", "*.old.test": "*.new.test"}"#
        );
        assert!(
            matches!(custom.warnings.as_slice(), [only] if only.contains("line 14")),
            "{custom:?}"
        );
    }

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
