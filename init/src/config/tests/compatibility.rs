//! Configs of release 0.1.0 (level 5). Each JSON fixture is what that release decoded from the YAML beside it.

use std::collections::BTreeSet;

use podium_formats::{json_contains, read_fixture};
use serde_json::Value;

use crate::config::{decode, decode_stored};

const ROLES: [&str; 2] = ["voter", "worker"];

fn fixture(role: &str, extension: &str) -> String {
    read_fixture(&format!("machine-config/level-5-{role}.{extension}"))
}

#[test]
fn released_configs_keep_their_meaning_and_level() {
    for role in ROLES {
        let yaml = fixture(role, "yaml");
        let config = decode(&yaml).expect(role);
        let now = serde_json::to_value(&config).expect("JSON");
        let mut released: Value = fixture(role, "json").parse().expect("JSON");
        if !yaml.contains("storeMiB") {
            // The default of 48 is now a minimum, and the quota follows the voters' memory.
            assert_eq!(released["cluster"]["store_mib"].take(), 48);
        }
        assert!(json_contains(&now, &released), "{role} was\n{released}\nand is now\n{now}");
        assert_eq!(decode_stored(&yaml), Ok((config, Vec::new())));
    }
}

#[test]
fn released_configs_set_every_field_of_their_level() {
    let documents = ROLES.map(|role| serde_saphyr::from_str(&fixture(role, "yaml")).expect("YAML"));
    let mut pending: Vec<(&str, &Value)> = documents.iter().map(|it| ("document", it)).collect();
    let mut set = BTreeSet::new();
    while let Some((parent, value)) = pending.pop() {
        pending.extend(value.as_array().into_iter().flatten().map(|item| (parent, item)));
        for (field, value) in value.as_object().into_iter().flatten() {
            set.insert((parent, field.as_str()));
            pending.push((field, value));
        }
    }
    let shape = read_fixture("machine-config.5.txt");
    let structs = shape.lines().filter_map(|it| it.strip_suffix('}')?.split_once(" : struct {"));
    // A bond's links have the type of `match`.
    let structs: Vec<_> = structs.filter(|(path, _)| !path.ends_with("bond?.links[]")).collect();
    assert!(!structs.is_empty());
    for (path, fields) in structs {
        let parent = path.trim_end_matches(['?', '[', ']']).rsplit('.').next().expect("a name");
        for field in fields.split(", ") {
            assert!(set.contains(&(parent, field)), "{path}.{field} is not set");
        }
    }
}

/// Level 5 accepts such an address but matches no port with it, so a rollback would take the link down.
#[test]
fn stored_mac_address_with_dashes_needs_level_6() {
    let yaml = fixture("voter", "yaml").replace("52:54:00:AB:CD:EF", "52-54-00-AB-CD-EF");
    assert_eq!(decode_stored(&yaml).expect("a valid config").0.level, 6);
}
