//! Remedies about volumes and the trash.

mod compose;
mod faults;
mod import;
mod placement;
mod replicated;
mod reservations;
mod trash;

use podium_qemu_tests::scenario::volumes::claim;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig};

/// Builds a Deployment named `app` that mounts each PVC at a directory of the same name. `more` has further fields of
/// the pod's spec, each followed by a comma.
fn build_deployment(claims: &[&str], more: &str) -> String {
    let join = |form: fn(&&str) -> String| claims.iter().map(form).collect::<String>();
    let mounts = join(|name| format!("{{name: {name}, mountPath: /{name}}},"));
    let volumes =
        join(|name| format!("{{name: {name}, persistentVolumeClaim: {{claimName: {name}}}}},"));
    format!(
        "---
apiVersion: apps/v1
kind: Deployment
metadata: {{name: app}}
spec:
  strategy: {{type: Recreate}}
  selector: {{matchLabels: {{app: app}}}}
  template:
    metadata: {{labels: {{app: app}}}}
    spec: {{{more} terminationGracePeriodSeconds: 1, volumes: [{volumes}],
      containers: [{{name: shell, image: busybox, command: [sleep, '1000000'], volumeMounts: [{mounts}]}}]}}
"
    )
}

/// Builds the local PVC `data`.
fn build_claim() -> String {
    claim("data", "local", "16Mi", "")
}

/// Applies a manifest in a namespace, which is created if it does not exist.
fn apply_in(rig: &mut Rig, namespace: &str, manifest: &str) -> anyhow::Result<()> {
    rig.apply(&format!("{{apiVersion: v1, kind: Namespace, metadata: {{name: {namespace}}}}}"))?;
    rig.until("the default ServiceAccount", |rig| {
        rig.kubectl_in(namespace, &["get", "serviceaccount/default"]).map(Some)
    })?;
    let apply = ["apply", "--request-timeout=5m", "-n", namespace, "-f", "-"];
    rig.kubectl.feed(&apply, manifest).map(drop)
}

/// Starts the Deployment `app` on the local PVC `data`, and writes `text` to `/data/file`.
fn deploy_app(rig: &mut Rig, namespace: &str, text: &str) -> anyhow::Result<()> {
    apply_in(rig, namespace, &(build_claim() + &build_deployment(&["data"], "")))?;
    run_in_app(rig, namespace, &format!("echo {text} >/data/file; sync /data/file /data")).map(drop)
}

/// Runs a script as soon as the Deployment `app` has a running pod.
fn run_in_app(rig: &mut Rig, namespace: &str, script: &str) -> anyhow::Result<String> {
    rig.until(script, |rig| rig.strict_shell(namespace, "deployment/app", script).map(Some))
}

fn read_file(rig: &mut Rig, namespace: &str) -> anyhow::Result<String> {
    run_in_app(rig, namespace, "cat /data/file")
}

/// Deletes objects, and waits until they and their dependents are gone.
fn delete(rig: &Rig, namespace: &str, objects: &[&str]) -> anyhow::Result<()> {
    let arguments = [&["delete", "--cascade=foreground", POD_LIMIT], objects].concat();
    rig.kubectl_in(namespace, &arguments).map(drop)
}

/// Stops the pod of the Deployment `app`, and waits until it is gone.
fn stop_app(rig: &mut Rig, namespace: &str) -> anyhow::Result<()> {
    rig.kubectl_in(namespace, &["scale", "deployment/app", "--replicas=0"])?;
    rig.until("the pod to stop", |rig| {
        Ok(rig.field(namespace, "pods", ".items[*].metadata.name")?.is_empty().then_some(()))
    })
}

fn start_app(rig: &Rig, namespace: &str) -> anyhow::Result<()> {
    rig.kubectl_in(namespace, &["scale", "deployment/app", "--replicas=1"]).map(drop)
}

mod long {
    use podium_qemu_tests::scenario::volumes::tune_for_storage;
    use podium_qemu_tests::scenario::{Rig, blank};

    #[test]
    fn replicated_volume_is_rebuilt_repaired_expanded_and_made_local() -> anyhow::Result<()> {
        let options = tune_for_storage(blank("rv-replicated")?.with_workers(1));
        Rig::boot(&options)?.run(super::replicated::SCENARIOS)
    }

    mod native {
        use podium_qemu_tests::scenario::{Rig, native_options};

        use super::super::{compose, faults, import, placement, reservations, trash};

        #[test]
        fn deleted_objects_come_back_from_the_trash() -> anyhow::Result<()> {
            Rig::boot(&native_options("rv-trash", 1)?)?.run_chosen(&[trash::SCENARIOS])
        }

        #[test]
        fn failed_restores_are_finished_or_given_up() -> anyhow::Result<()> {
            Rig::boot(&native_options("rv-reserved", 1)?)?.run_chosen(&[reservations::SCENARIOS])
        }

        #[test]
        fn stacks_get_their_data() -> anyhow::Result<()> {
            Rig::boot(&native_options("rv-compose", 1)?)?.run_chosen(&[compose::SCENARIOS])
        }

        #[test]
        fn volumes_are_moved_off_a_machine_before_its_removal() -> anyhow::Result<()> {
            Rig::boot(&native_options("rv-placement", 2)?.with_workers(1))?
                .run(placement::SCENARIOS)
        }

        #[test]
        fn damaged_and_lost_volumes_are_repaired_or_replaced() -> anyhow::Result<()> {
            Rig::boot(&native_options("rv-faults", 2)?.with_workers(1))?
                .run_chosen(&[faults::SCENARIOS])
        }

        #[test]
        fn volumes_that_do_not_fit_are_imported() -> anyhow::Result<()> {
            let source = &mut Rig::boot(&native_options("rv-source", 1)?)?;
            let destination = &mut Rig::boot(&native_options("rv-destination", 1)?)?;
            import::purge_makes_space(source, destination)?;
            import::larger_claim_takes_the_files(source, destination)
        }
    }
}
