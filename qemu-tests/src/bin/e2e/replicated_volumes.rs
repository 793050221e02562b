//! Replicated volumes, where it takes more time than `vm::replicated_volumes` has.
//!
//! `make campaign ONLY=replicated` tells the stories, and arguments choose among them. `podium-e2e volume-failover` counts losses of a
//! database's machine instead: `make campaign ONLY=failovers`.

mod benchmarks;
mod drbd;
pub(crate) mod failover;
mod lifecycle;
mod stress;

use podium_qemu_tests::suite::{self, ExtendedScenario};

const STORIES: &[ExtendedScenario] = &[
    ("a_database_under_strain", stress::story),
    ("disks_break_under_a_database", stress::broken_disks),
    ("a_volume_grows_is_copied_and_is_rebuilt", lifecycle::story),
    ("figures", benchmarks::story),
];

pub(crate) fn run(wanted: &[String]) -> anyhow::Result<()> {
    suite::run(wanted, &[STORIES])
}

/// A claim of a class; `more` is further fields of its spec, each with a comma behind it.
fn claim(name: &str, class: &str, size: &str, more: &str) -> String {
    format!(
        "---\napiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {{name: {name}}}\n\
         spec: {{{more} storageClassName: {class}, accessModes: [ReadWriteOnce], resources: {{requests: {{storage: {size}}}}}}}\n"
    )
}

/// A pod with a shell that has each of these claims on a folder of its name; `more` as for a [`claim`].
fn pod(name: &str, claims: &[&str], more: &str) -> String {
    let each = |form: fn(&str) -> String| claims.iter().map(|it| form(it)).collect::<String>();
    let mounts = each(|it| format!("{{name: {it}, mountPath: /{it}}},"));
    let volumes = each(|it| format!("{{name: {it}, persistentVolumeClaim: {{claimName: {it}}}}},"));
    format!(
        "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec: {{{more} terminationGracePeriodSeconds: 1, volumes: [{volumes}], \
         containers: [{{name: shell, image: busybox, imagePullPolicy: IfNotPresent, command: [sleep, '1000000'], volumeMounts: [{mounts}]}}]}}\n"
    )
}
