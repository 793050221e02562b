//! Reads a rig file as flags of `podium up`. Its keys are their names, in camel case.

mod kind;

use std::any::TypeId;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::{Arg, ArgAction};
use podium_init::config::{self, patch};
use podium_local_cluster::links::parse_machine;
use serde_json::{Map, Value, json};

use super::invocation::{Flag, describe_flags};
use super::options::split_machine;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct RigFile {
    pub(super) flags: Vec<Flag>,
    /// The settings of a kind config that have no equivalent, each with its reason.
    pub(super) unused_settings: Vec<String>,
}

pub(super) fn read(path: &Path) -> anyhow::Result<RigFile> {
    let file = File::open(path)?;
    ensure!(
        file.metadata()?.is_file(),
        "it is no regular file, which the cluster could read again"
    );
    let mut bytes = Vec::new();
    file.take(config::BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    let text = config::text_from_bytes(&bytes).map_err(|problem| anyhow!("{problem}"))?;
    let path = std::path::absolute(path)?;
    parse(&text, path.parent().unwrap_or(&path))
}

/// Relative paths start at `directory`.
fn parse(text: &str, directory: &Path) -> anyhow::Result<RigFile> {
    let document: Value = patch::parse_yaml(text.trim_start_matches('\u{feff}'))
        .map_err(|problem| anyhow!("{problem}"))?;
    let Value::Object(fields) = document else {
        bail!("expected a mapping with keys such as `nodes`")
    };
    let read = |key| fields.get(key).and_then(Value::as_str);
    match (read("apiVersion"), read("kind")) {
        (None | Some("podium.dev/v1"), None | Some("Rig")) => {}
        (version, Some("Cluster"))
            if version.is_none_or(|version| version.starts_with("kind.")) =>
        {
            return kind::convert(&fields);
        }
        _ => bail!("kind: expected Rig of podium.dev/v1, or Cluster of kind.x-k8s.io"),
    }
    let mut flags = Vec::new();
    // A machine's own patches follow those for all.
    let mut of_machines = Vec::new();
    for (key, value) in
        fields.iter().filter(|(key, _)| !["apiVersion", "kind"].contains(&key.as_str()))
    {
        match normalize(key).as_str() {
            "machines" => of_machines = convert_machines(value, directory).context("machines")?,
            _ => flags.extend(convert_key(key, value, directory).with_context(|| key.clone())?),
        }
    }
    Ok(RigFile { flags: [flags, of_machines].concat(), unused_settings: Vec::new() })
}

/// Lets `noRegistry`, `no-registry` and `no_registry` mean the same.
fn normalize(key: &str) -> String {
    key.replace(['-', '_'], "").to_ascii_lowercase()
}

fn to_camel_case(flag: &str) -> String {
    let mut words = flag.split('-');
    let first = words.next().unwrap_or_default().to_owned();
    words.fold(first, |key, word| key + &word[..1].to_ascii_uppercase() + &word[1..])
}

fn convert_key(key: &str, value: &Value, directory: &Path) -> anyhow::Result<Vec<Flag>> {
    let command = describe_flags();
    let arguments = command.get_arguments().filter(|argument| !argument.is_hide_set());
    let known: Vec<(&str, &Arg)> = arguments
        .filter_map(|argument| Some((argument.get_long()?, argument)))
        .filter(|(name, _)| !["file", "no-file"].contains(name))
        .collect();
    let Some((name, argument)) = known.iter().find(|(name, _)| normalize(name) == normalize(key))
    else {
        let names =
            known.iter().map(|(name, _)| to_camel_case(name)).chain(["machines".to_owned()]);
        let closest =
            names.min_by_key(|name| strsim::damerau_levenshtein(&normalize(name), &normalize(key)));
        bail!("unknown key; the most similar one is {}", closest.unwrap_or_default());
    };
    match (argument.get_action(), value) {
        (ArgAction::SetTrue, _) => Ok(match (*name, parse_switch(value)?) {
            (name, true) => vec![Flag::switch(name)],
            ("offline", false) => vec![Flag::switch("online")],
            ("online", false) => vec![Flag::switch("offline")],
            (_, false) => Vec::new(),
        }),
        (ArgAction::Append, Value::Array(items)) => {
            items.iter().map(|item| convert_value(name, argument, item, directory)).collect()
        }
        _ => Ok(vec![convert_value(name, argument, value, directory)?]),
    }
}

fn parse_switch(value: &Value) -> anyhow::Result<bool> {
    match to_text(value)?.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" => Ok(true),
        "false" | "no" | "off" => Ok(false),
        _ => bail!("expected true or false"),
    }
}

fn to_text(value: &Value) -> anyhow::Result<String> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
        Value::Null => bail!("has no value"),
        Value::Array(_) | Value::Object(_) => bail!("expected a single value"),
    }
}

fn convert_value(
    name: &str,
    argument: &Arg,
    value: &Value,
    directory: &Path,
) -> anyhow::Result<Flag> {
    if name == "config-patch" && value.is_object() {
        return Ok(Flag::new(name, format!("{value:#}")));
    }
    let text = to_text(value)?;
    let (_, rest) = split_machine(&text);
    let is_path = match name {
        "load" => text.starts_with('.') || directory.join(&text).exists(),
        "config-patch" => !rest.contains(": "),
        _ => {
            ["machine-image", "mount"].contains(&name)
                || argument.get_value_parser().type_id() == TypeId::of::<PathBuf>()
        }
    };
    let prefix = &text[..text.len() - rest.len()];
    Ok(Flag::new(
        name,
        if is_path { format!("{prefix}{}", directory.join(rest).display()) } else { text.clone() },
    ))
}

/// Converts the mapping from each machine's name to its `labels`, `taints`, `image`, `mount` and `configPatch`.
fn convert_machines(value: &Value, directory: &Path) -> anyhow::Result<Vec<Flag>> {
    let machines = value.as_object().context(
        "expected a mapping such as `n2: {labels: {disk: ssd}}`; `nodes` is their number",
    )?;
    let mut flags = Vec::new();
    for (machine, settings) in machines {
        parse_machine(machine)?;
        for (key, value) in
            settings.as_object().with_context(|| format!("{machine}: expected a mapping"))?
        {
            let convert = || match normalize(key).as_str() {
                "labels" => convert_key(
                    "configPatch",
                    &json!({"machine": {"labels": convert_labels(value)?}}),
                    directory,
                ),
                "taints" => convert_key(
                    "configPatch",
                    &json!({"machine": {"taints": convert_taints(value)?}}),
                    directory,
                ),
                "configpatch" | "mount" => convert_key(key, value, directory),
                "image" => convert_key("machineImage", value, directory),
                _ => bail!("unknown key; known here: labels, taints, image, mount, configPatch"),
            };
            flags.extend(
                convert()
                    .with_context(|| format!("{machine}.{key}"))?
                    .iter()
                    .map(|flag| restrict(flag, machine)),
            );
        }
    }
    Ok(flags)
}

/// Makes a flag apply to one machine.
fn restrict(flag: &Flag, machine: &str) -> Flag {
    Flag::new(
        &flag.name,
        format!("{machine}={}", flag.value.as_deref().unwrap_or_default().display()),
    )
}

fn convert_labels(value: &Value) -> anyhow::Result<Map<String, Value>> {
    let labels = value.as_object().context("expected a mapping")?;
    labels
        .iter()
        .map(|(key, value)| Ok((key.clone(), to_text(value).with_context(|| key.clone())?.into())))
        .collect()
}

/// A taint is a mapping as in a machine config, or kubectl's `KEY[=VALUE]:EFFECT`.
fn convert_taints(value: &Value) -> anyhow::Result<Vec<Value>> {
    let convert = |taint: &Value| {
        let Some(text) = taint.as_str() else { return Ok(taint.clone()) };
        let (pair, effect) = text.rsplit_once(':').context("expected KEY[=VALUE]:EFFECT")?;
        Ok(match pair.split_once('=') {
            Some((key, value)) => json!({"key": key, "value": value, "effect": effect}),
            None => json!({"key": pair, "effect": effect}),
        })
    };
    value.as_array().context("expected a list")?.iter().map(convert).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn describe(text: &str) -> Vec<String> {
        let describe = |flag: Flag| {
            let value: String =
                flag.value.unwrap_or_default().to_string_lossy().split_whitespace().collect();
            format!("{} {value}", flag.name)
        };
        parse(text, Path::new("/project")).unwrap().flags.into_iter().map(describe).collect()
    }

    #[test]
    fn paths_start_at_the_file_and_a_machines_patches_come_last() {
        let text = "apply: [deploy]\nload: [./a.tar, 'redis:7']\nmachines: {n2: {taints: ['a=b:NoSchedule']}}\nuefi: false\nconfigPatch: p.yaml";
        let taints = r#"config-patch n2={"machine":{"taints":[{"effect":"NoSchedule","key":"a","value":"b"}]}}"#;
        assert_eq!(
            describe(text),
            [
                "apply /project/deploy",
                "config-patch /project/p.yaml",
                "load /project/./a.tar",
                "load redis:7",
                taints
            ]
        );
    }

    #[test]
    fn variants_of_a_file_read_the_same() {
        for text in [
            "kind: Rig\nnoRegistry: true\nnodes: 2\n",
            "\u{feff}---\r\nno-registry: yes\r\nnodes: '2'\r\n",
            "No_Registry: True\nnodes: 2",
        ] {
            assert_eq!(describe(text), ["no-registry ", "nodes 2"], "{text}");
        }
    }

    #[test]
    fn mistake_is_named_by_its_key() {
        for (text, expected) in [
            ("nodse: 2", "nodse: unknown key; the most similar one is nodes"),
            ("configPach: {}", "the most similar one is configPatch"),
            ("nodes: [1]", "nodes: expected a single value"),
            ("offline:", "offline: has no value"),
            ("machines: 3", "`nodes` is their number"),
            ("machines: {n1: {lables: {}}}", "machines: n1.lables: unknown key"),
            ("kind: MachineConfig", "kind: expected Rig"),
            ("nodes: 1\nnodes: 2", "is set twice"),
        ] {
            let error = format!("{:#}", parse(text, Path::new("/")).unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
    }
}
