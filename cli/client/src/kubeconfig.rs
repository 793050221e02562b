//! Kubeconfig loader that follows kubectl: the first file to define a name wins, and paths are relative to their file.
//!
//! Entries stay JSON values, so unknown fields are preserved.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::exit::ExitReason;

/// Cluster extension that lists additional API servers. kubectl ignores and preserves it.
const SERVERS: &str = "podium.dev/servers";
/// Name prefix of the entries that are merged into a user's kubeconfig.
pub const PREFIX: &str = "podium-";
/// Kubeconfig fields that contain a file path.
const PATHS: [&str; 4] =
    ["/certificate-authority", "/client-certificate", "/client-key", "/tokenFile"];

/// A resolved kubeconfig context: one cluster and one user.
#[derive(Clone, Debug, PartialEq)]
pub struct Context {
    /// The cluster name.
    pub name: String,
    /// The `clusters[].cluster` object, with the CA embedded so that it is portable.
    pub cluster: Value,
    /// The `users[].user` object.
    pub user: Value,
    pub namespace: Option<String>,
}

impl Context {
    /// Returns the API server URLs. kubectl uses only the first.
    pub fn servers(&self) -> Vec<String> {
        let extensions = self.cluster["extensions"].as_array().into_iter().flatten();
        let additional = extensions
            .filter(|extension| extension["name"] == SERVERS)
            .filter_map(|extension| extension["extension"]["servers"].as_array())
            .flatten();
        let urls = std::iter::once(&self.cluster["server"]).chain(additional);
        urls.filter_map(Value::as_str).map(str::to_owned).collect()
    }

    /// Replaces the API server URLs.
    pub fn set_servers(&mut self, urls: &[String]) {
        let Some((first, additional)) = urls.split_first() else { return };
        let Some(cluster) = self.cluster.as_object_mut() else { return };
        cluster.insert("server".to_owned(), json!(first));
        let mut extensions = match cluster.remove("extensions") {
            Some(Value::Array(extensions)) => extensions,
            _ => Vec::new(),
        };
        extensions.retain(|extension| extension["name"] != SERVERS);
        if !additional.is_empty() {
            extensions.push(json!({"name": SERVERS, "extension": {"servers": additional}}));
        }
        if !extensions.is_empty() {
            cluster.insert("extensions".to_owned(), extensions.into());
        }
    }

    /// Builds a kubeconfig that contains only this context.
    pub fn document(&self, name: &str, user: &str) -> Value {
        let mut context = json!({"cluster": name, "user": user});
        if let Some(namespace) = &self.namespace {
            context["namespace"] = json!(namespace);
        }
        json!({
            "apiVersion": "v1", "kind": "Config", "current-context": name,
            "clusters": [{"name": name, "cluster": self.cluster}],
            "users": [{"name": user, "user": self.user}],
            "contexts": [{"name": name, "context": context}],
        })
    }
}

/// The files that kubectl would read.
pub fn files(named: Option<&Path>) -> Vec<PathBuf> {
    match (named, named_files()) {
        (Some(file), _) => vec![file.to_owned()],
        (None, files) if files.is_empty() => home_file().into_iter().collect(),
        (None, files) => files,
    }
}

/// Returns the files listed in `$KUBECONFIG`.
pub fn named_files() -> Vec<PathBuf> {
    let list = std::env::var_os("KUBECONFIG").unwrap_or_default();
    std::env::split_paths(&list).filter(|file| !file.as_os_str().is_empty()).collect()
}

/// Resolves the named context, or the current context.
pub fn read(files: &[PathBuf], context_name: Option<&str>) -> anyhow::Result<Context> {
    let merged = MergedConfig::load(files)?;
    let context_name = match context_name {
        Some(name) => name,
        None => merged.current_context()?,
    };
    let context = merged.find_entry("context", context_name)?;
    let name = context["cluster"].as_str().unwrap_or_default();
    let mut cluster = merged.find_entry("cluster", name)?;
    ensure!(cluster["server"].is_string(), "cluster {name} has no server in {}", merged.file_names);
    if let Some(ca_pem) = pem(&cluster, "certificate-authority")?
        && let Some(fields) = cluster.as_object_mut()
    {
        fields.remove("certificate-authority");
        fields.insert("certificate-authority-data".to_owned(), json!(data(&ca_pem)));
    }
    let user = match context["user"].as_str() {
        Some(user) => merged.find_entry("user", user)?,
        None => Value::Null,
    };
    Ok(Context {
        name: name.strip_prefix(PREFIX).unwrap_or(name).to_owned(),
        cluster,
        user,
        namespace: context["namespace"].as_str().map(str::to_owned),
    })
}

/// Several kubeconfig files, in order of precedence.
struct MergedConfig {
    /// The absolute path and the contents of each file that exists.
    configs: Vec<(PathBuf, Value)>,
    /// The list of all files, for error messages.
    file_names: String,
}

impl MergedConfig {
    /// Parses the files that exist. Fails if there are none.
    fn load(files: &[PathBuf]) -> anyhow::Result<Self> {
        let mut configs = Vec::new();
        for file in files.iter().filter(|file| file.exists()) {
            let text = std::fs::read_to_string(file).with_context(|| file.display().to_string())?;
            let config = parse(&text).with_context(|| file.display().to_string())?;
            configs.push((std::path::absolute(file)?, config));
        }
        let file_names =
            files.iter().map(|file| file.display().to_string()).collect::<Vec<_>>().join(", ");
        if configs.is_empty() {
            return Err(ExitReason::Unreachable.because(format!(
                "no cluster is selected, and {file_names} does not exist: pass --kubeconfig or --name, or create a \
                 local cluster with `podium up`"
            )));
        }
        Ok(Self { configs, file_names })
    }

    fn current_context(&self) -> anyhow::Result<&str> {
        let mut names =
            self.configs.iter().filter_map(|(_, config)| config["current-context"].as_str());
        names.find(|name| !name.is_empty()).ok_or_else(|| {
            ExitReason::Unreachable.because(format!(
                "no cluster is selected, and there is no current context in {}: pass --context or --name",
                self.file_names
            ))
        })
    }

    /// Returns the first context, cluster or user with this name, without its empty fields.
    fn find_entry(&self, kind: &str, name: &str) -> anyhow::Result<Value> {
        self.configs.iter().find_map(|(file, config)| entry(file, config, kind, name)).ok_or_else(|| {
            ExitReason::Unreachable.because(format!(
                "there is no {kind} {name:?} in {}; list the contexts with `kubectl config get-contexts`",
                self.file_names
            ))
        })
    }
}

/// Returns the decoded `<field>-data`, or else the contents of the file at `<field>`.
pub fn pem(entry: &Value, field: &str) -> anyhow::Result<Option<String>> {
    let bytes = match (entry[format!("{field}-data")].as_str(), entry[field].as_str()) {
        (Some(data), _) => STANDARD
            .decode(data.replace(char::is_whitespace, ""))
            .with_context(|| format!("decode the kubeconfig's {field}-data"))?,
        (None, Some(file)) => {
            std::fs::read(file).with_context(|| format!("read the kubeconfig's {field}, {file}"))?
        }
        (None, None) => return Ok(None),
    };
    Ok(Some(String::from_utf8_lossy(&bytes).into_owned()))
}

/// Encodes PEM as base64 for a kubeconfig `*-data` field.
pub fn data(pem: &str) -> String {
    STANDARD.encode(pem)
}

/// Builds a kubeconfig user entry with a client certificate.
pub fn user(certificate_pem: &str, key_pem: &str) -> Value {
    json!({"client-certificate-data": data(certificate_pem), "client-key-data": data(key_pem)})
}

/// `~/.kube/config`.
pub fn home_file() -> Option<PathBuf> {
    std::env::home_dir().map(|home| home.join(".kube").join("config"))
}

/// Parses a kubeconfig in YAML or JSON. The result is always an object.
pub fn parse(text: &str) -> anyhow::Result<Value> {
    let is_blank = text.lines().map(str::trim).all(|line| line.is_empty() || line.starts_with('#'));
    if is_blank {
        return Ok(json!({}));
    }
    let config: Value = serde_json::from_str(text).or_else(|_| {
        // The parser's error would quote the file, which contains private keys.
        serde_saphyr::from_str(text).map_err(|error| match error.location() {
            Some(location) => anyhow!("invalid YAML in line {}", location.line()),
            None => anyhow!("invalid YAML"),
        })
    })?;
    ensure!(config.is_object(), "invalid kubeconfig: the top level is not a mapping");
    Ok(config)
}

/// Returns the named context, cluster or user entry, with absolute paths.
pub fn entry(file: &Path, config: &Value, kind: &str, name: &str) -> Option<Value> {
    let entries = config[format!("{kind}s")].as_array()?;
    let mut entry = entries.iter().find(|entry| entry["name"] == name)?[kind].clone();
    // kubectl treats an empty string as unset.
    if let Some(fields) = entry.as_object_mut() {
        fields.retain(|_, value| value.as_str() != Some(""));
    }
    // A command without a slash is looked for in $PATH.
    let mut path_fields = PATHS.to_vec();
    if entry["exec"]["command"].as_str().is_some_and(|command| command.contains('/')) {
        path_fields.push("/exec/command");
    }
    for pointer in path_fields {
        if let Some(Value::String(path)) = entry.pointer_mut(pointer) {
            *path = file.parent()?.join(&*path).display().to_string();
        }
    }
    Some(entry)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: &str = "\
current-context: shop
contexts:
- {name: shop, context: {cluster: podium-big, user: anna, namespace: shop}}
clusters:
- {name: podium-big, cluster: {server: 'https://10.0.2.11:6443', certificate-authority: ca.pem}}
";
    const SECOND: &str = "\
current-context: other
contexts:
- {name: other, context: {cluster: podium-big}}
clusters:
- {name: podium-big, cluster: {server: 'https://hidden'}}
users:
- {name: anna, user: {token: '', tokenFile: token, client-key: /key, exec: {command: login}}}
";

    fn written(folder: &Path) -> Vec<PathBuf> {
        std::fs::create_dir(folder.join("more")).expect("made");
        for (file, text) in [("first", FIRST), ("more/second", SECOND), ("ca.pem", "PEM")] {
            std::fs::write(folder.join(file), text).expect("written");
        }
        ["missing", "first", "more/second"].map(|file| folder.join(file)).into()
    }

    #[test]
    fn first_kubeconfig_wins_and_paths_are_relative_to_it() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = written(folder.path());
        let expected = Context {
            name: "big".to_owned(),
            cluster: json!({"server": "https://10.0.2.11:6443", "certificate-authority-data": "UEVN"}),
            user: json!({
                "tokenFile": folder.path().join("more/token"), "client-key": "/key", "exec": {"command": "login"},
            }),
            namespace: Some("shop".to_owned()),
        };
        assert_eq!(read(&files, None).expect("read"), expected);
        assert_eq!(read(&files, Some("other")).expect("read").user, Value::Null);
        let error = read(&files, Some("none")).expect_err("no such context");
        assert!(error.to_string().starts_with("there is no context \"none\" in "), "{error}");
    }

    #[test]
    fn extra_servers_preserve_other_extensions() {
        let cluster = json!({"server": "https://a", "extensions": [{"name": "theirs"}]});
        let mut context = Context {
            name: String::new(),
            cluster: cluster.clone(),
            user: Value::Null,
            namespace: None,
        };
        let urls = ["https://b", "https://c"].map(str::to_owned);
        context.set_servers(&urls);
        assert_eq!(context.servers(), urls);
        context.set_servers(&["https://a".to_owned()]);
        assert_eq!(context.cluster, cluster);
    }

    #[test]
    fn parse_error_does_not_quote_kubeconfig() {
        let error = parse("users:\n- token: secret\n  ]broken: [\n").expect_err("no YAML");
        assert!(!format!("{error:#}").contains("secret"), "{error:#}");
        assert!(parse("- a list").is_err());
        assert_eq!(parse("# nothing yet\n").expect("blank"), json!({}));
    }
}
