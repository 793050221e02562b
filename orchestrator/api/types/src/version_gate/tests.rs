use std::collections::BTreeMap;

use serde_json::json;

use super::*;
use crate::kinds;
use crate::resource::of;
use crate::schema::UnknownFields;

/// Every type of every built-in kind.
fn types() -> Vec<Cursor<'static>> {
    let mut queue: Vec<_> =
        kinds::served().iter().map(|it| Cursor::root(&it.kind.schema)).collect();
    let mut all = BTreeMap::new();
    while let Some(cursor) = queue.pop() {
        queue.extend(cursor.item());
        if cursor.definition().is_some_and(|name| all.insert(name, cursor).is_none()) {
            queue.extend(cursor.field_names().into_iter().filter_map(|it| cursor.field(it)));
        }
    }
    all.into_values().collect()
}

fn missing_entries(table: &Table) -> Vec<String> {
    let kinds = kinds::served().iter().map(|it| &*it.kind.name);
    let kinds = kinds.filter(|it| !table.kinds.contains_key(it));
    let mut missing: Vec<_> = kinds.map(|it| format!("kinds: {it}")).collect();
    for cursor in types().into_iter().filter(|it| it.is_podium_type()) {
        let (ty, mut names) = (cursor.type_name().expect("an object"), cursor.field_names());
        if names.contains(&"metadata") {
            names.retain(|it| !["apiVersion", "kind", "metadata"].contains(it));
        }
        names
            .retain(|name| !table.fields.get(ty).into_iter().flatten().any(|it| it.field == *name));
        missing.extend(names.iter().map(|name| format!("{ty}: {name}")));
    }
    missing
}

#[test]
fn version_table_lists_every_kind_and_podium_field() {
    let (missing, version) = (missing_entries(Table::built_in()).join("\n"), Version::current());
    assert!(missing.is_empty(), "add to version_gate/table.txt, under [{version}]:\n{missing}");
}

#[test]
fn unlisted_kind_and_field_are_detected() {
    let text = include_str!("table.txt").replace(" NetworkPolicy", " ").replace(" wasInSync", " ");
    let missing = missing_entries(&Table::parse(text.leak()));
    assert_eq!(missing, ["kinds: NetworkPolicy", "CopyStatus: wasInSync"]);
}

#[test]
fn table_names_only_existing_fields_and_versions() {
    let (table, types) = (Table::built_in(), types());
    for (kind, (since, _)) in &table.kinds {
        assert!(kinds::served().iter().any(|it| it.kind.name == *kind), "{kind}");
        assert!(*since <= Version::current(), "{kind}");
    }
    for (ty, entries) in table.fields.iter().filter(|(ty, _)| **ty != "MachineConfig") {
        let found: Vec<_> = types.iter().filter(|it| it.type_name() == Some(ty)).collect();
        assert_eq!(found.len(), 1, "types named {ty}");
        for entry in entries {
            assert!(
                entry.path.iter().copied().try_fold(*found[0], Cursor::field).is_some(),
                "{entry:?}"
            );
            assert!(entry.since <= Version::current(), "{entry:?}");
            assert!(entry.enforcement != Enforcement::Strict || table.kinds.contains_key(ty));
        }
    }
}

#[test]
fn settings_added_in_0_2_0_require_that_version_unless_already_stored() {
    let mount = |mode| json!({"spec": {"initContainers": [{"volumeMounts": [{"recursiveReadOnly": mode}]}]}});
    let context = |context| json!({"spec": {"securityContext": context}});
    let held = || json!({"metadata": {"labels": {crate::restore_hold::LABEL: ""}}});
    let annotated = |key: &str| json!({"metadata": {"annotations": {key: "60"}}});
    for (kind, object, is_gated) in [
        ("Pod", mount("Enabled"), true),
        ("Pod", mount("IfPossible"), false),
        (
            "CronJob",
            json!({"spec": {"jobTemplate": {"spec": {"template": mount("Enabled")}}}}),
            true,
        ),
        ("Pod", context(json!({"supplementalGroupsPolicy": "Strict"})), true),
        ("Pod", context(json!({"supplementalGroupsPolicy": "Merge"})), false),
        ("Pod", context(json!({"seLinuxOptions": {"level": "s0"}})), true),
        ("Pod", context(json!({"seLinuxOptions": {"level": ""}})), false),
        ("Pod", json!({"spec": {"terminationGracePeriodSeconds": -1}}), true),
        ("Pod", json!({"spec": {"terminationGracePeriodSeconds": 30}}), false),
        ("StorageClass", json!({"parameters": {"minInSyncCopies": "2"}}), true),
        ("ReplicatedVolume", annotated(kinds::podium::replicated_volume::MIN_IN_SYNC), true),
        ("Namespace", annotated(kinds::core::namespace::NODE_EVICTION_SECONDS), true),
        ("Namespace", held(), true),
        ("PersistentVolume", held(), true),
        ("ConfigMap", held(), false),
        ("AddressPool", json!({"spec": {"onRequest": true}}), false),
    ] {
        let needed = |old: &Value| {
            let all = Table::built_in().requirements(&of(kind).kind, &object, Some(old));
            all.first().map(|it| it.since.to_string())
        };
        assert_eq!(needed(&json!({})).as_deref(), is_gated.then_some("0.2.0"), "{kind} {object}");
        assert_eq!(needed(&object), None, "{kind} {object}");
    }
}

#[test]
fn machine_version_accounts_for_rollbacks_and_test_images() {
    let upgraded = |blessed| json!({"version": "0.2.0", "os": {"running": {"blessed": blessed}, "other": {"version": "0.1.0"}}});
    let ordered = |boot| json!({"spec": {"os": {"version": "0.1.0", "boot": boot}}, "status": upgraded(true)});
    for (machine, expected) in [
        (json!({}), None),
        (json!({"status": {"version": "test"}}), None),
        (json!({"status": {"version": "0.0.9"}}), None),
        (json!({"status": {"version": "0.1.0"}}), Some("pre-release")),
        (json!({"status": {"version": "0.1.0", "os": {}}}), Some("0.1.0")),
        (json!({"status": {"version": "0.10.0+abc"}}), Some("0.10.0")),
        (json!({"status": upgraded(false)}), Some("0.2.0, may roll back to 0.1.0")),
        (ordered(false), Some("0.2.0")),
        (ordered(true), Some("0.2.0, may roll back to 0.1.0")),
    ] {
        let found =
            MachineVersion::from_machine(machine.to_string().as_bytes()).map(|it| it.to_string());
        assert_eq!(found.as_deref(), expected, "{machine}");
    }
}

#[test]
fn status_field_is_cleared_only_by_a_node_that_knows_it() {
    let table = Table::parse("[0.3.0]\nCopyStatus: wanted");
    let stored = json!({"status": {"copies": [{"id": 1, "wanted": true}]}});
    for (version, expected) in [("0.2.0", json!(true)), ("0.3.0", Value::Null)] {
        let newer = table.fields_after(Version::parse(version).expect("a version"));
        let mut object = json!({"status": {"copies": [{"id": 1, "bytes": 7}]}});
        let schema = &of("ReplicatedVolume").kind.schema;
        UnknownFields::new(schema).including(&newer).preserve(&mut object, &stored);
        assert_eq!(object["status"]["copies"][0]["wanted"], expected);
    }
}
