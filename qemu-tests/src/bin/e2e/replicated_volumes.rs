//! Replicated volume suite, for tests that take too long for `vm::replicated_volumes`.
//!
//! `make campaign ONLY=replicated` runs it. `podium-e2e volume-failover` (`make campaign ONLY=failovers`) tests repeated failures of a
//! database's machine.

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

/// Builds a PVC manifest. `more` has extra spec fields, each followed by a comma.
fn claim(name: &str, class: &str, size: &str, more: &str) -> String {
    format!(
        "---\napiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {{name: {name}}}\n\
         spec: {{{more} storageClassName: {class}, accessModes: [ReadWriteOnce], resources: {{requests: {{storage: {size}}}}}}}\n"
    )
}

/// Builds a shell pod that mounts each PVC at a directory of the same name. `more` is as for [`claim`].
fn pod(name: &str, claims: &[&str], more: &str) -> String {
    let each = |form: fn(&str) -> String| claims.iter().map(|it| form(it)).collect::<String>();
    let mounts = each(|it| format!("{{name: {it}, mountPath: /{it}}},"));
    let volumes = each(|it| format!("{{name: {it}, persistentVolumeClaim: {{claimName: {it}}}}},"));
    format!(
        "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec: {{{more} terminationGracePeriodSeconds: 1, volumes: [{volumes}], \
         containers: [{{name: shell, image: busybox, imagePullPolicy: IfNotPresent, command: [sleep, '1000000'], volumeMounts: [{mounts}]}}]}}\n"
    )
}
