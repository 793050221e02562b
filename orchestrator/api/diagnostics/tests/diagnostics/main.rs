//! Tests of diagnoses against fixtures of faulty cluster state. The end-to-end suite `troubles` verifies that a real cluster produces such
//! state.

mod backups;
mod budget;
mod capacity;
mod cluster;
mod evidence;
mod fixture;
mod ingresses;
mod load_balancers;
mod manifests;
mod observations;
mod operators;
mod pods;
mod policy_limits;
mod pvcs;
mod quarantine;
mod warnings;
mod workloads;

#[test]
fn every_reason_is_documented() {
    let page = include_str!("../../../../../docs/operate/troubleshooting.md");
    for reason in podium_diagnostics::Reason::ALL {
        let word = format!("`{}`", reason.as_str());
        assert!(page.lines().any(|row| row.starts_with('|') && row.contains(&word)), "{word}");
    }
}

/// A misspelled field of a view compiles, and reads as absent.
#[test]
fn every_field_of_a_view_is_in_a_schema() {
    let schemas = [
        include_str!("../../../types/build/kubernetes.json"),
        include_str!("../../../types/src/version_gate/table.txt"),
        include_str!("../../../server/src/builtin_objects/gateway.networking.k8s.io.json"),
    ];
    let words = schemas
        .iter()
        .flat_map(|schema| schema.split(|character: char| !character.is_alphanumeric()));
    let words: std::collections::BTreeSet<&str> = words.collect();
    let source = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let modules =
        std::fs::read_dir(source.join("objects")).unwrap().map(|entry| entry.unwrap().path());
    for path in modules.chain([source.join("objects.rs")]) {
        let fields = list_view_fields(&std::fs::read_to_string(&path).unwrap());
        assert!(!fields.is_empty(), "{}", path.display());
        for field in fields {
            assert!(words.contains(field.as_str()), "{}: {field}", path.display());
        }
    }
}

/// Returns the JSON names of the fields in a file's `views!` block.
fn list_view_fields(source: &str) -> Vec<String> {
    let block =
        source.lines().skip_while(|line| *line != "views! {").take_while(|line| *line != "}");
    let mut lines = block.map(str::trim).filter(|line| !line.starts_with("//"));
    let mut fields = Vec::new();
    while let Some(line) = lines.next() {
        if let Some(renamed) = line.strip_prefix("#[serde(rename = \"") {
            fields.push(renamed.trim_end_matches("\")]").to_owned());
            lines.next();
        } else if let Some((name, _)) = line.split_once(": ") {
            let mut words = name.split('_');
            let first = words.next().unwrap().to_owned();
            fields.push(
                words.fold(first, |name, word| name + &word[..1].to_uppercase() + &word[1..]),
            );
        }
    }
    fields
}
