//! The members of a replicated [workload](podium_types::ownership), which each have volumes of their own. They must come
//! back from one instant: a standby that is ahead of its primary may look healthy and never replicate.

use std::collections::{BTreeMap, BTreeSet};

use podium_backup::format::BackupManifest;
use podium_client::exit::ExitReason;
use podium_restore::{Objects, workload};
use podium_types::kind::resources;
use podium_types::{ObjectKey, ownership, trash};

use super::contents::find_volume;

/// The workloads of a backup that have several members.
pub(super) struct Workloads<'a> {
    saved: &'a Objects,
    /// The claims, by the `KIND/NAME in NAMESPACE` of their workload.
    claims: BTreeMap<String, BTreeSet<ObjectKey>>,
}

impl<'a> Workloads<'a> {
    pub(super) fn read(saved: &'a Objects) -> Self {
        let mut claims = BTreeMap::<_, BTreeSet<_>>::new();
        for (claim, owner) in ownership::map_claims(saved) {
            let name =
                format!("{}/{} in {}", owner.kind.to_lowercase(), owner.name, claim.namespace);
            claims.entry(name).or_default().insert(claim);
        }
        claims.retain(|_, claims| {
            claims.first().is_some_and(|first| !claims.is_subset(&list_member(saved, first)))
        });
        Self { saved, claims }
    }

    /// Returns the claims that `--only-member` leaves out: those of the other members of each `chosen` claim's workload.
    pub(super) fn list_others(&self, chosen: &[ObjectKey]) -> anyhow::Result<BTreeSet<ObjectKey>> {
        let mut others = BTreeSet::new();
        for claim in chosen {
            let Some(claims) = self.claims.values().find(|claims| claims.contains(claim)) else {
                return Err(ExitReason::Usage.because(format!(
                    "--only-member: the backup has no workload with several members that has the claim {}/{}",
                    claim.namespace, claim.name
                )));
            };
            let is_first = |claim: &ObjectKey| self.find_replica(claim) == Some(0);
            if let Some(first) = claims.iter().find(|claim| is_first(claim))
                && !chosen.iter().any(|claim| claims.contains(claim) && is_first(claim))
            {
                return Err(ExitReason::Usage.because(format!(
                    "--only-member: the first pod of a StatefulSet would start empty, and could overwrite {} as its primary; choose {}/{}",
                    claim.name, first.namespace, first.name
                )));
            }
            others.extend(claims.iter().cloned());
        }
        let kept: BTreeSet<ObjectKey> =
            chosen.iter().flat_map(|claim| list_member(self.saved, claim)).collect();
        Ok(&others - &kept)
    }

    /// Returns which replica of a StatefulSet has a claim.
    fn find_replica(&self, claim: &ObjectKey) -> Option<u64> {
        let mut sets =
            self.saved.iter().filter(|(key, _)| key.resource == resources::STATEFUL_SETS);
        sets.find_map(|(_, set)| workload::find_replica(set, claim))
    }

    /// Describes each workload whose members would run on data from different times. `left_out` are the claims whose
    /// members start empty.
    pub(super) fn list_warnings(
        &self,
        root: &BackupManifest,
        left_out: &BTreeSet<ObjectKey>,
        is_restored: impl Fn(&ObjectKey) -> bool,
    ) -> Vec<String> {
        let mut warnings = Vec::new();
        for (name, claims) in self.claims.iter().filter(|(_, claims)| claims.is_disjoint(left_out))
        {
            let (restored, remaining): (Vec<_>, Vec<_>) =
                claims.iter().partition(|claim| is_restored(claim));
            let times: BTreeSet<i64> = restored
                .iter()
                .filter_map(|claim| Some(find_volume(root, self.saved, claim)?.taken))
                .collect();
            let (Some(first), Some(last), Some(claim)) =
                (times.first(), times.last(), restored.first())
            else {
                continue;
            };
            let restore_alone = format!(
                "To restore only the primary, or the first pod of a StatefulSet, and let the others start empty, add --only-member {}/CLAIM",
                claim.namespace
            );
            let (difference, advice) = if let Some(other) = remaining.first() {
                (
                    format!(
                        "{} goes back to the time of the backup, and {} does not",
                        claim.name, other.name
                    ),
                    "If the other members have the data, delete this one's claims and pod instead, so that they fill new ones",
                )
            } else if first != last {
                (
                    format!("they were captured up to {} s apart", last.abs_diff(*first)),
                    &*restore_alone,
                )
            } else if root.provenance.is_none() {
                (
                    "a release before 0.5.0 has captured them one after another".to_owned(),
                    &*restore_alone,
                )
            } else {
                continue;
            };
            warnings.push(format!(
                "the members of {name} get no data from one instant: {difference}. Such a member may look healthy and never \
                 replicate. {advice}"
            ));
        }
        warnings
    }
}

/// Returns the claims of the member that has this one.
fn list_member(saved: &Objects, claim: &ObjectKey) -> BTreeSet<ObjectKey> {
    let mut claims = workload::list_companions(saved, claim);
    claims.insert(claim.clone());
    claims
}

/// Removes claims from a whole restore, with their volumes and pods. Returns the storage keys of all these objects.
pub(super) fn leave_out(
    root: &mut BackupManifest,
    saved: &mut Objects,
    claims: &BTreeSet<ObjectKey>,
) -> BTreeSet<String> {
    let mut keys = claims.clone();
    for claim in claims {
        let name = saved[claim]["spec"]["volumeName"].as_str().unwrap_or_default();
        let volume = ObjectKey::new(resources::PERSISTENT_VOLUMES, "", name);
        if let Some(storage) = saved.get(&volume).and_then(trash::find_storage) {
            root.volumes.retain(|volume| volume.handle != storage.name);
            root.failed.retain(|(handle, _)| *handle != storage.name);
            keys.extend([volume, storage]);
        }
        let pods = saved
            .iter()
            .filter(|(key, pod)| key.resource == resources::PODS && workload::uses(pod, claim));
        keys.extend(pods.map(|(key, _)| key.clone()));
    }
    saved.retain(|key, _| !keys.contains(key));
    keys.iter().map(ObjectKey::storage_key).collect()
}

/// Parses a value of `--only-member`.
pub(super) fn parse_claim(text: &str) -> anyhow::Result<ObjectKey> {
    let parts =
        text.split_once('/').filter(|(namespace, name)| !namespace.is_empty() && !name.is_empty());
    let Some((namespace, name)) = parts else { anyhow::bail!("expected NAMESPACE/CLAIM") };
    Ok(ObjectKey::new(resources::PERSISTENT_VOLUME_CLAIMS, namespace, name))
}

#[cfg(test)]
mod tests {
    use podium_backup::format::{ClusterIdentity, Provenance, Trigger, Volume};
    use serde_json::json;

    use super::*;

    fn claim(name: &str) -> ObjectKey {
        parse_claim(&format!("shop/{name}")).unwrap()
    }

    /// A database of two members, each with a pod and two claims.
    fn database(times: [i64; 2]) -> (BackupManifest, Objects) {
        let owners = json!([{"apiVersion": "example.org/v1", "kind": "Database", "name": "db", "uid": "db", "controller": true}]);
        let cluster = ClusterIdentity { uid: String::new(), created: 0 };
        let mut root = BackupManifest {
            provenance: Some(Provenance { cluster, trigger: Trigger::Other }),
            ..BackupManifest::default()
        };
        let mut saved = Objects::new();
        for (member, taken) in (1..).zip(times) {
            let metadata = json!({"namespace": "shop", "ownerReferences": owners});
            let names = [format!("data-{member}"), format!("wal-{member}")];
            let volumes = names
                .each_ref()
                .map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
            let pod = json!({"metadata": metadata, "spec": {"containers": [], "volumes": volumes}});
            saved.insert(ObjectKey::new(resources::PODS, "shop", format!("db-{member}")), pod);
            for name in names {
                saved.insert(
                    claim(&name),
                    json!({"metadata": metadata, "spec": {"volumeName": name}}),
                );
                let volume =
                    json!({"spec": {"csi": {"driver": "local.podium.dev", "volumeHandle": name}}});
                saved.insert(ObjectKey::new(resources::PERSISTENT_VOLUMES, "", &*name), volume);
                root.volumes.push(Volume { handle: name, taken, ..Volume::default() });
            }
        }
        (root, saved)
    }

    #[test]
    fn members_from_different_times_get_a_warning() {
        let warn = |root: &BackupManifest, saved: &Objects, is_restored: fn(&ObjectKey) -> bool| {
            Workloads::read(saved).list_warnings(root, &BTreeSet::new(), is_restored).concat()
        };
        let (mut root, saved) = database([7, 7]);
        assert_eq!(warn(&root, &saved, |_| true), "");
        assert_eq!(warn(&root, &saved, |_| false), "");
        assert!(
            warn(&root, &saved, |claim| claim.name.ends_with('2'))
                .contains("data-2 goes back to the time of the backup, and data-1")
        );
        root.provenance = None;
        assert!(warn(&root, &saved, |_| true).contains("one after another"));
        let (root, saved) = database([7, 18]);
        assert!(warn(&root, &saved, |_| true).contains(
            "database/db in shop get no data from one instant: they were captured up to 11 s"
        ));
    }

    #[test]
    fn stateful_set_needs_its_first_member() {
        let set = json!({"metadata": {"namespace": "shop", "name": "db"}, "spec": {"volumeClaimTemplates": [{"metadata": {"name": "data"}}]}});
        let mut saved =
            Objects::from([(ObjectKey::new(resources::STATEFUL_SETS, "shop", "db"), set)]);
        saved.extend(["data-db-0", "data-db-1"].map(|name| (claim(name), json!({}))));
        let workloads = Workloads::read(&saved);
        assert!(
            workloads
                .list_others(&[claim("data-db-1")])
                .unwrap_err()
                .to_string()
                .contains("choose shop/data-db-0")
        );
        assert_eq!(
            workloads.list_others(&[claim("data-db-0")]).unwrap(),
            BTreeSet::from([claim("data-db-1")])
        );
    }

    #[test]
    fn only_the_chosen_member_keeps_its_volumes_and_pod() {
        let (mut root, mut saved) = database([7, 18]);
        let workloads = Workloads::read(&saved);
        assert!(workloads.list_others(&[claim("other")]).is_err());
        let others = workloads.list_others(&[claim("wal-2")]).unwrap();
        assert_eq!(others, BTreeSet::from([claim("data-1"), claim("wal-1")]));
        assert!(workloads.list_warnings(&root, &others, |_| true).is_empty());
        assert_eq!(leave_out(&mut root, &mut saved, &others).len(), 7);
        assert!(
            saved
                .keys()
                .map(|key| &key.name)
                .chain(root.volumes.iter().map(|it| &it.handle))
                .all(|name| name.ends_with('2'))
        );
    }
}
