//! Reads the objects of `podium plan` and `podium up --apply` from files, directories and kustomizations.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, anyhow, bail, ensure};
use podium_diagnostics::plan::ManifestReference;
use podium_init::config::Manifests;
use podium_types::object;
use serde_json::Value;

/// The API server's limit on a request body.
const MAX_FILE_BYTES: u64 = 3 << 20;
/// The programs that build a kustomization, with their subcommands. kubectl comes first, because `kubectl apply -k`
/// would use its version.
const BUILDERS: [(&str, &str); 2] = [("kubectl", "kustomize"), ("kustomize", "build")];

/// Reads the objects of a kustomization, or else those of the files. There must be at least one.
pub(super) fn load(files: &[PathBuf], kustomization: Option<&Path>) -> anyhow::Result<Vec<Value>> {
    let (flag, objects) = match kustomization {
        Some(directory) => ("--kustomize", build_kustomization(directory)?),
        None => ("--file", read_all(files)?),
    };
    ensure!(!objects.is_empty(), "{flag}: the input contains no objects");
    Ok(objects)
}

/// Reduces manifests to the fields that identify their objects.
pub(crate) fn to_references(manifests: &[Value]) -> anyhow::Result<Vec<ManifestReference>> {
    let convert = |(index, manifest): (usize, &Value)| {
        let read = |path: &[&str]| {
            let value = object::str_at(manifest, path).filter(|value| !value.is_empty());
            let field = path.join(".");
            value
                .map(str::to_owned)
                .with_context(|| format!("objects[{index}].{field}: a string is required"))
        };
        Ok(ManifestReference {
            api_version: read(&["apiVersion"])?,
            kind: read(&["kind"])?,
            namespace: read(&["metadata", "namespace"]).ok(),
            name: read(&["metadata", "name"])?,
        })
    };
    manifests.iter().enumerate().map(convert).collect()
}

/// Builds a kustomization with the first of [`BUILDERS`] that is installed.
fn build_kustomization(directory: &Path) -> anyhow::Result<Vec<Value>> {
    for (program, subcommand) in BUILDERS {
        let mut command = Command::new(program);
        command
            .args([subcommand, "--"])
            .arg(directory)
            .stdin(Stdio::null())
            .stderr(Stdio::inherit());
        let output = match command.output() {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            output => output.with_context(|| format!("--kustomize: cannot run {program}"))?,
        };
        ensure!(
            output.status.success(),
            "--kustomize: {program} cannot build {}",
            directory.display()
        );
        return parse(&mut output.stdout.as_slice())
            .context("--kustomize: cannot read the built objects");
    }
    bail!("--kustomize needs kubectl or kustomize on the PATH")
}

pub(crate) fn read_all(paths: &[PathBuf]) -> anyhow::Result<Vec<Value>> {
    let objects = paths
        .iter()
        .map(|path| read(path).with_context(|| format!("cannot read {}", path.display())));
    Ok(objects.collect::<anyhow::Result<Vec<_>>>()?.concat())
}

/// Reads the objects in a file, in the YAML and JSON files of a directory, or for `-`, on stdin.
fn read(path: &Path) -> anyhow::Result<Vec<Value>> {
    if path == Path::new("-") {
        return parse(&mut std::io::stdin());
    }
    if !path.is_dir() {
        return parse(&mut File::open(path)?);
    }
    let mut files =
        path.read_dir()?.map(|entry| Ok(entry?.path())).collect::<anyhow::Result<Vec<_>>>()?;
    files.retain(|file| {
        file.is_file()
            && file.extension().is_some_and(|extension| {
                extension == "yaml" || extension == "yml" || extension == "json"
            })
    });
    files.sort();
    read_all(&files)
}

/// Parses multi-document YAML and flattens lists. Errors do not quote the input, which may contain Secrets.
pub(crate) fn parse(input: &mut dyn Read) -> anyhow::Result<Vec<Value>> {
    let mut text = String::new();
    input.take(MAX_FILE_BYTES + 1).read_to_string(&mut text)?;
    ensure!(text.len() as u64 <= MAX_FILE_BYTES, "the file is larger than {MAX_FILE_BYTES} bytes");
    let manifests: Manifests = serde_json::from_value(text.trim_start_matches('\u{feff}').into())?;
    let flatten = |document: Value| match document["items"].as_array() {
        Some(items) if document["metadata"]["name"].is_null() => items.clone(),
        _ => vec![document],
    };
    Ok(manifests
        .documents()
        .map_err(|error| anyhow!(error))?
        .into_iter()
        .flat_map(flatten)
        .collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn variants_of_a_manifest_parse_to_the_same_objects() {
        for text in [
            "kind: Pod\n",
            "\u{feff}---\r\nkind: Pod\r\n---\r\n# end\r\n",
            "{\"kind\": \"Pod\"}",
            "kind: List\nitems:\n- kind: Pod\n",
        ] {
            assert_eq!(parse(&mut text.as_bytes()).expect(text), [json!({"kind": "Pod"})]);
        }
    }

    #[test]
    fn syntax_error_does_not_quote_a_secret() {
        let error = parse(&mut &b"kind: Secret\nstringData: {password: hunter2\n"[..])
            .expect_err("unclosed map")
            .to_string();
        assert!(error.contains("line") && !error.contains("hunter2"), "{error}");
    }

    #[test]
    fn endless_input_is_rejected() {
        let error = parse(&mut std::io::repeat(b' ')).expect_err("too large");
        assert_eq!(error.to_string(), "the file is larger than 3145728 bytes");
    }
}
