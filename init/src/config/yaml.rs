//! The YAML layer of the machine config: text encodings, document markers, and parser errors in a user's terms.

use serde_saphyr::MessageFormatter as _;
use serde_saphyr::{Error, UserMessageFormatter};

use super::document::Document;
use super::source_map::{SourceMap, child};
use super::{BYTES_MAX, Problem};

/// Example values for mappings that users tend to write as a string or a list, by the end of their path.
const EXAMPLES: [(&str, &str); 19] = [
    ("disk", "disk: {path: /dev/sda}"),
    ("install", "install: {disk: {path: /dev/sda}}"),
    ("state", "state: {disk: /dev/vda}"),
    ("encryption", "encryption: {recoveryKey: KEY}"),
    ("disks", "- {name: data, disk: {path: /dev/sdb}}"),
    ("network", "network: {dhcp: true}"),
    ("match", "match: {name: eth0}"),
    ("bond.links", "- {name: eth0}"),
    ("vlan", "vlan: {id: 20, link: bond0}"),
    ("routes", "- {to: 10.8.0.0/16, via: 192.0.2.1}"),
    ("time", "time: {servers: [pool.ntp.org]}"),
    ("proxy", "proxy: {url: http://proxy.example:3128}"),
    ("labels", "labels: {rack: a1}"),
    ("sysctls", "sysctls: {vm.swappiness: 10}"),
    ("taints", "- {key: dedicated, value: db, effect: NoSchedule}"),
    ("devices", "- {name: example.com/zigbee, selectors: [{usb: 10c4:ea60}]}"),
    ("selectors", "- {usb: 10c4:ea60}"),
    ("registries", "- {host: docker.io, mirrors: [{url: https://mirror.example}]}"),
    ("mirrors", "- {url: https://mirror.example}"),
];

/// The text of a config file: UTF-8, or UTF-16 as Windows PowerShell writes it (detected as in YAML 1.2, section 5.2).
///
/// # Errors
/// The file is too large, or has another encoding.
pub fn text_from_bytes(bytes: &[u8]) -> Result<String, Problem> {
    if bytes.len() > BYTES_MAX {
        return Err(whole_file(None, &format!("is larger than {BYTES_MAX} bytes")));
    }
    let invalid = |line| whole_file(line, "is not UTF-8 or UTF-16 text; save it as UTF-8");
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks();
        let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
        text.ok()
            .filter(|text| rest.is_empty() && !text.contains('\0'))
            .ok_or_else(|| invalid(None))
    };
    match bytes {
        [0xff, 0xfe, text @ ..] | text @ [_, 0, ..] => utf16(text, u16::from_le_bytes),
        [0xfe, 0xff, text @ ..] | text @ [0, _, ..] => utf16(text, u16::from_be_bytes),
        _ => str::from_utf8(bytes).map(str::to_owned).map_err(|error| {
            let valid = bytes.get(..error.valid_up_to()).unwrap_or_default();
            invalid(valid.split(|byte| *byte == b'\n').count().try_into().ok())
        }),
    }
}

/// Whether user data is empty or meant for cloud-init, as hypervisors and clouds generate it, and so is not an invalid
/// machine config.
#[must_use]
pub fn is_foreign_user_data(text: &str) -> bool {
    const HEADERS: [&str; 6] =
        ["#cloud-", "#!", "#include", "## template:", "content-type:", "mime-version:"];
    let start = text.trim_start_matches('\u{feff}').trim_start().to_ascii_lowercase();
    // Some tools insist on `#cloud-config`, which is a comment in a machine config.
    let is_machine_config = text.contains("MachineConfig") || text.contains("podium.dev/v1");
    !is_machine_config
        && (start.is_empty() || HEADERS.iter().any(|header| start.starts_with(header)))
}

/// Deserializes the file's one document; empty documents around it are ignored.
pub(super) fn parse(yaml: &str, source_map: &SourceMap) -> Result<Document, Problem> {
    if let Ok(document) = serde_saphyr::from_str(yaml) {
        return Ok(document);
    }
    let several_documents = |line| {
        whole_file(
            line,
            "is followed by a second YAML document; a file holds one config, and Kubernetes objects belong in cluster.manifests",
        )
    };
    if let Some(line) = source_map.document_lines().nth(1) {
        return Err(several_documents(Some(line)));
    }
    let mut documents: Vec<Document> = serde_saphyr::from_multiple(yaml)
        .map_err(|error| with_space_hint(problem(&error, source_map), yaml))?;
    let document = documents.pop().ok_or_else(|| whole_file(None, "is empty"))?;
    if documents.is_empty() { Ok(document) } else { Err(several_documents(None)) }
}

/// Translates a deserializer error into field, line and reason.
pub(super) fn problem(error: &Error, source_map: &SourceMap) -> Problem {
    let error = error.without_snippet();
    let position = error.location().map_or([0, 0], |location| [location.line(), location.column()]);
    let position: (u32, u32) =
        position.map(|number| u32::try_from(number).unwrap_or(u32::MAX)).into();
    let line = Some(position.0).filter(|line| *line > 0);
    let value_path = source_map.value_at(position);
    let mapping_path = source_map.mapping_at(position);
    let nearest_path = source_map.field_at(position).to_owned();
    let (field, reason) = match error {
        Error::AliasError { error, .. } => return problem(error, source_map),
        Error::SerdeMissingField { field, .. } => {
            let line = source_map.line_of(mapping_path).or(line);
            return Problem {
                field: child(mapping_path, field),
                line,
                reason: "is missing".into(),
            };
        }
        Error::SerdeUnknownField { field, expected, .. } => (
            child(mapping_path, field),
            format!("unknown key; known here: {}", expected.join(", ")),
        ),
        Error::DuplicateMappingKey { .. } => (nearest_path, "is set twice; remove one".into()),
        Error::NullIntoString { .. } => (value_path.into(), "has no value".into()),
        Error::Unexpected { expected, .. } => {
            // An unindented list has the position of its first item.
            let expects_mapping =
                |field: &&str| example(field).is_some_and(|example| !example.starts_with('-'));
            let value_path =
                value_path.strip_suffix("[0]").filter(expects_mapping).unwrap_or(value_path);
            (value_path.into(), expected_shape(expected, value_path))
        }
        Error::InvalidScalar { ty, .. } => (value_path.into(), expected_shape(ty, value_path)),
        Error::UnknownAnchor { .. } => (
            nearest_path,
            "refers to an undefined YAML anchor; quote a value that starts with *".into(),
        ),
        Error::Budget { .. }
        | Error::AliasReplayLimitExceeded { .. }
        | Error::AliasExpansionLimitExceeded { .. } => {
            (nearest_path, "has too many values, aliases or levels of nesting".into())
        }
        Error::ExternalMessage { .. } | Error::Eof { .. } => {
            (nearest_path, format!("invalid YAML: {}", UserMessageFormatter.format_message(error)))
        }
        // The library's other messages are written for programmers.
        _ => (
            nearest_path,
            "has an unsupported YAML tag or type; quote the value if it is text".into(),
        ),
    };
    Problem { field, line, reason }
}

/// Text copied from a web page often has non-breaking spaces, which look like spaces but are not spaces to YAML.
fn with_space_hint(mut problem: Problem, yaml: &str) -> Problem {
    if let Some((number, _)) = (1_u32..).zip(yaml.lines()).find(|(_, line)| line.contains('\u{a0}'))
    {
        let hint = format!("; line {number} has a non-breaking space, replace it with a space");
        problem.reason.push_str(&hint);
    }
    problem
}

fn example(field: &str) -> Option<&'static str> {
    let path = field.trim_end_matches(|c: char| c.is_ascii_digit() || "[]".contains(c));
    EXAMPLES.iter().find(|(end, _)| path.ends_with(end)).map(|(_, example)| *example)
}

fn expected_shape(expected: &str, field: &str) -> String {
    let example = |default| example(field).unwrap_or(default);
    match expected {
        "mapping start" => format!("must be a mapping, as in `{}`", example("key: value")),
        "sequence start" => format!("must be a list, as in `{}`", example("[first, second]")),
        "boolean" => "must be true or false".into(),
        "u16" | "u32" => "must be a whole number in the field's range, without a unit".into(),
        _ => "must be a single value, not a list or a mapping; quote text that contains brackets or `: `, and start multi-line text with `|`".into(),
    }
}

fn whole_file(line: Option<u32>, reason: &str) -> Problem {
    Problem { field: String::new(), line, reason: reason.to_owned() }
}
