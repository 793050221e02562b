//! Checks that the source code, the fixture files and the reference page all describe the same set of stored and wire formats.
//!
//! The source is read as text in rustfmt's layout. Types are recognized by their members, so renaming or moving one changes nothing.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::fixture::{self, PAGE};

const SOURCE_ROOTS: [&str; 6] = ["common", "image", "init", "netstack", "orchestrator", "runtime"];
const TEST_NAMES: [&str; 4] = ["examples", "testing", "tests", "tests.rs"];

/// Packages whose serialized types need no fixture.
const EXEMPT_PACKAGES: [&str; 6] = [
    // API objects, which have schemas.
    "podium-network-policy",
    "podium-types",
    // Messages between processes of one executable.
    "podium-cel",
    "podium-dns",
    "podium-gateway",
    "podium-gateway-table",
];

/// The serialized types that need no fixture of their own, each identified by its list of field or variant names.
const EXEMPT_TYPES: &[&str] = &[
    // Flattened; `ca-keys` and `token-keys` have samples.
    "key, stage",
    "signer, others",
    "keys",
    // One line of a text format; `os-manifest` has a sample.
    "options, parameters, runtimes, firmware",
    // A record in memory-backed storage, which ends with the boot.
    "id, layers",
    // Not part of any record or message.
    "container, attempt",
    "problems",
    // The JSON of `podium plan`, which is computed for each request.
    "Drain, Lose, Upgrade, Apply, Import, Reboot, Delete",
    "revision, quorum, blockers, warnings, removed, pods, workloads, reboots, unknowns, claim_nodes",
    "api_version, kind, namespace, name",
    "voters, available, holds",
    "reason, object, message",
    "workload, pod, from, to, pending",
    "workload, ready_before, ready_after, nodes",
    "revision, machines, checked, single_points_of_failure",
    // Defined by Kubernetes APIs.
    "api_version, kind, name, uid, controller, block_owner_deletion",
    "None, Metadata, Request, RequestResponse",
    "bound_volume_snapshot_content_name, ready_to_use, creation_time, restore_size, error",
    "message, other",
    "RequestReceived, ResponseStarted, ResponseComplete, Panic",
    // Messages between PID 1 and children that run the same executable.
    "network, pins, hostname, time_servers, seed, cluster, is_another",
    "Network, Time, Warning",
    "Loaded, Failed, Done",
    "title, state, is_settled, explanation, next_command, details, menu, refusal",
    "nics, erase, can_stay",
    "name, mac, has_cable",
    "disk, description, scope",
    "SetAddress, Erase, Reboot, Stay",
    "mac, is_only_nic, vlan, address, gateway, nameserver",
    "Early, Data, Late, Esp, Guard, SoftGuard, Variables, Medium, Encryption",
    // Messages to and from the download and unpack processes, which run the same executable.
    "layer_download_bytes, layer_bytes, ratio, ratio_from_bytes, layer_entries, free_percent",
    "compressed_bytes, target, lower, limits",
    "Unpacked, TooLarge, Failed",
    "diff_id, bytes, depends_on_lower",
    "server, certificates, proxy",
    "http, https, except",
    "is_head, accept, offset, what",
    "is_partial, content_length, digest",
    "Configuration, NotFound, Unauthorized, Certificate, Dns, Proxy, PlainHttp, TlsRequired, Connection, Busy, Answer",
    // Registry settings, derived from the machine config at each start.
    "mirrors, skip_fallback, ca, skip_verify, plain_http",
    "url, ca, username, password, skip_verify, override_path",
];

#[test]
fn every_serialized_type_has_a_fixture() {
    let fixtures = fixture::read_all(&fixture::directory(), "");
    let traced = fixtures.values().flat_map(|it| it.shape.values());
    let traced = traced.filter_map(|it| Some(signature(fixture::members(it)?.1)));
    let exempt = EXEMPT_TYPES.iter().map(|it| signature(it.split(", ")));
    let known: BTreeSet<_> = traced.chain(exempt).collect();
    let mut missing = Vec::new();
    for (path, text) in read_sources(&SOURCE_ROOTS, &TEST_NAMES) {
        for members in serialized_types(without_tests(&text)) {
            if !known.contains(&signature(members.iter().copied())) && !is_exempt(&path) {
                missing.push(format!("{}: {}", path.display(), members.join(", ")));
            }
        }
    }
    assert!(
        missing.is_empty(),
        "no fixture has the serialized types with these members:\n  {}\n\
         If a type is stored or sent to another machine, follow \"Changing a format\" in {PAGE}. \
         Otherwise add it to EXEMPT_TYPES in {}.",
        missing.join("\n  "),
        file!()
    );
}

#[test]
fn every_fixture_is_checked_by_a_test() {
    // The CLI's serialized types are mostly API objects, so only this test reads it.
    let sources = [read_sources(&SOURCE_ROOTS, &[]), read_sources(&["cli"], &[])].concat();
    for (name, _) in fixture::read_all(&fixture::directory(), "").keys() {
        let call = format!("Format::new(\"{name}\"");
        assert!(sources.iter().any(|(_, text)| text.contains(&call)), "no test calls {call}, ..)");
    }
}

#[test]
fn reference_page_lists_every_version_with_its_commit() {
    let page = fixture::read(&fixture::repository().join(PAGE));
    let (listed, fixtures) = (fixture::listed(&page), fixture::read_all(&fixture::directory(), ""));
    for key in fixtures.keys() {
        assert!(listed.contains_key(key), "add a row for {key:?} to {PAGE}");
    }
    for (key, cells) in &listed {
        assert!(fixtures.contains_key(key), "{PAGE} lists {key:?}, which has no fixture");
        let is_commit = cells[0].len() >= 7 && cells[0].bytes().all(|it| it.is_ascii_hexdigit());
        assert!(is_commit, "{PAGE}: {key:?} needs the commit that introduced it");
    }
}

/// Finds new hand-written formats, and changed protocol names or key derivation labels.
#[test]
fn reference_page_lists_every_identifier() {
    let page = fixture::read(&fixture::repository().join(PAGE));
    let sources = read_sources(&SOURCE_ROOTS, &TEST_NAMES);
    let used: BTreeSet<_> =
        sources.iter().flat_map(|it| identifiers(without_tests(&it.1))).collect();
    let listed: BTreeSet<_> = identifiers(&page).collect();
    let (removed, added) = (&listed - &used, &used - &listed);
    assert!(removed.is_empty(), "restore {removed:?}: disks and older machines depend on them");
    assert!(added.is_empty(), "list {added:?} in {PAGE}, and give any new format a fixture");
}

#[test]
fn scan_finds_the_serialized_names_of_members() {
    let lines = [
        "#[derive(Serialize, Deserialize)]\nstruct Wrapper(u8);",
        "#[derive(Deserialize)]\nstruct Input {\n    only_read: u8,\n}",
        "#[derive(\n    Serialize, Deserialize,\n)]\npub struct Record {",
        "    /// Comment.\n    pub(crate) plain: u8,",
        "    #[serde(rename = \"old\")]\n    new: u8,\n    #[serde(skip)]\n    cache: u8,\n}",
        "#[derive(Serialize, Deserialize)]\nenum Message {\n    A {\n        inner: u8,\n    },\n    B(u8),\n}",
    ];
    assert_eq!(
        serialized_types(&format!("\n{}", lines.join("\n"))),
        [["plain", "old"], ["A", "B"]]
    );
}

fn read_sources(roots: &[&str], excluded: &[&str]) -> Vec<(PathBuf, String)> {
    let mut pending: Vec<_> = roots.iter().map(|root| fixture::repository().join(root)).collect();
    let mut files = Vec::new();
    while let Some(path) = pending.pop() {
        if excluded.iter().any(|name| path.ends_with(name)) {
            continue;
        }
        if path.is_dir() {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|it| it == "rs") {
            let text = fixture::read(&path);
            files.push((path, text));
        }
    }
    files
}

fn without_tests(text: &str) -> &str {
    text.split_once("mod tests {\n").map_or(text, |(code, _)| code)
}

fn is_exempt(file: &Path) -> bool {
    let manifest = file.ancestors().map(|it| it.join("Cargo.toml")).find(|it| it.exists());
    let manifest = fixture::read(&manifest.unwrap());
    EXEMPT_PACKAGES.iter().any(|name| manifest.contains(&format!("name = \"{name}\"")))
}

/// The members of each top-level struct or enum that derives both serde traits.
fn serialized_types(text: &str) -> Vec<Vec<&str>> {
    let types = text.split("\n#[derive(").skip(1).filter_map(|item| {
        let (traits, rest) = item.split_once(")]")?;
        let (header, body) = rest.split_once(" {\n")?;
        let has_members = !header.contains(";\n") && !header.contains("into = ");
        (traits.contains("Serialize") && traits.contains("Deserialize") && has_members)
            .then(|| member_names(body))
    });
    types.collect()
}

fn member_names(body: &str) -> Vec<&str> {
    let (mut names, mut renamed, mut is_skipped) = (Vec::new(), None, false);
    for line in body.lines().take_while(|it| *it != "}").filter_map(|it| it.strip_prefix("    ")) {
        if let Some((_, rest)) = line.split_once("rename = \"").filter(|_| line.starts_with('#')) {
            renamed = rest.split('"').next();
        }
        is_skipped |= line == "#[serde(skip)]";
        if line.starts_with(char::is_alphabetic) {
            let word = line.split(' ').find(|it| *it != "pub" && !it.starts_with("pub("));
            let name = renamed.take().or_else(|| word?.split([':', '(', ',']).next());
            names.extend(name.filter(|_| !std::mem::take(&mut is_skipped)));
        }
    }
    names
}

/// Normalizes a type's field or variant names for comparison, ignoring their order and the spelling that `rename_all` changes.
fn signature<'a>(members: impl IntoIterator<Item = &'a str>) -> BTreeSet<String> {
    members.into_iter().map(|it| it.replace(['_', '-'], "").to_lowercase()).collect()
}

/// The byte string literals that start with the project's name.
fn identifiers(text: &str) -> impl Iterator<Item = &str> {
    let literals = text.split("b\"").skip(1).filter_map(|rest| rest.split('"').next());
    literals.filter(|it| it.starts_with("podium") || it.starts_with("POD"))
}
