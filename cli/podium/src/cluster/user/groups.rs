//! A user's group memberships, which are `spec.groups` of their Person.

use anyhow::Context as _;
use podium_client::exit::ExitReason;
use podium_types::kinds::podium::person;
use podium_types::object;
use serde_json::json;

use super::{PEOPLE, Person};
use crate::connect::Api;
use crate::connect::api::decode;

pub(super) fn read(person: &Person) -> Vec<String> {
    person::groups(&person.json).map(str::to_owned).collect()
}

pub(super) fn join(api: &Api, person: &Person, added: &[String]) -> anyhow::Result<()> {
    if added.is_empty() {
        return Ok(());
    }
    let mut groups = read(person);
    groups.extend_from_slice(added);
    groups.sort();
    groups.dedup();
    write(api, person, &groups)
}

pub(super) fn leave(api: &Api, name: &str, removed: &[String]) -> anyhow::Result<()> {
    let person = api.read_as(&format!("{PEOPLE}/{name}"))?;
    let mut groups = read(&person);
    if let Some(group) = removed.iter().find(|group| !groups.contains(group)) {
        let message = format!("{name} is not in the group {group:?}, and nothing was changed");
        return Err(ExitReason::NotFound.because(message));
    }
    groups.retain(|group| !removed.contains(group));
    write(api, &person, &groups)
}

/// Fails if the API server has ignored the groups, as an earlier release does.
pub(super) fn check_stored(person: &Person, groups: &[String]) -> anyhow::Result<()> {
    anyhow::ensure!(
        read(person) == groups,
        "--group requires Podium 0.4.0; upgrade the cluster first"
    );
    Ok(())
}

/// Replaces the groups, unless the Person has changed since it was read.
fn write(api: &Api, person: &Person, groups: &[String]) -> anyhow::Result<()> {
    let name = &person.metadata.name;
    let metadata = json!({"resourceVersion": object::resource_version(&person.json)});
    let patch = json!({"metadata": metadata, "spec": {"groups": groups}});
    let updated = api
        .send("PATCH", &format!("{PEOPLE}/{name}"), &patch)
        .with_context(|| format!("change the groups of {name}"))?;
    check_stored(&decode(&updated)?, groups)
}
