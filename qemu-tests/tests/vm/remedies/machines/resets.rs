//! Remedies before and after a machine's disk is wiped.

use podium_qemu_tests::scenario::{Quote, Rig, Scenario};

use super::boot_with_token;

pub(super) const WORKER: [Scenario; 3] = [
    ("a worker after a reset", rejoin_after_reset),
    ("a reinstalled worker whose name is taken", replace_reinstalled_worker),
    ("a reinstallation whose token cannot be renewed", reinstall_without_renewal),
];

/// Forbids giving a join token more uses.
const NO_RENEWAL: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: no-renewal}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [podium.dev], apiVersions: [v1], operations: [UPDATE], resources: [jointokens]}]
  validations: [{expression: 'object.spec.uses == oldObject.spec.uses', reason: Forbidden}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: no-renewal}
spec: {policyName: no-renewal, validationActions: [Deny]}
";

fn read_identity(rig: &Rig) -> anyhow::Result<String> {
    rig.field("default", "machine/n2", ".spec.identityKey")
}

/// Waits until n2 is Ready with another identity.
fn wait_for_rejoin(rig: &mut Rig, old_identity: &str) -> anyhow::Result<()> {
    rig.wait_for_ready(&[0, 1])?;
    assert_ne!(read_identity(rig)?, old_identity);
    rig.wait_until_resolved("JoinRefused")
}

fn rejoin_after_reset(rig: &mut Rig) -> anyhow::Result<()> {
    let old_identity = read_identity(rig)?;
    let output = rig.podium(&["machine", "reset", "n2", "--state", "--yes"])?;
    let deletion =
        Quote("is wiping its disk and rebooting. `kubectl delete node/{name} machine/{name}`")
            .find_in(&output)?;
    let invitation = Quote("revokes its tokens; use `podium token create` to let it join again")
        .find_in(&output)?;
    rig.follow(&deletion)?;
    // The machine still has its original config from the provider.
    rig.wait_for_line(1, &["the token founding was revoked"])?;
    let token = rig.follow(&invitation)?;
    boot_with_token(rig, 1, &token)?;
    wait_for_rejoin(rig, &old_identity)
}

fn replace_reinstalled_worker(rig: &mut Rig) -> anyhow::Result<()> {
    let old_identity = read_identity(rig)?;
    rig.cluster.machine(1).cut_power()?;
    rig.cluster.machine(1).blank_disk()?;
    rig.wait_for_ready(&[0])?;
    rig.cluster.machine(1).power_on()?;
    let advice = rig.wait_for_remedy(Quote(
        "or token; if it is a reinstalled {name}, run `podium machine replace {name} --reinstall`",
    ))?;
    let on_console = Quote(
        "of them, or if it is a reinstalled {name}, run `podium machine replace {name} --reinstall`",
    );
    assert_eq!(crate::two_machines::wait_for_console_advice(rig, 1, on_console)?, advice);
    let output = rig.follow(&advice.with(&["--yes"]))?;
    assert!(output.contains("with its original config"), "{output}");
    wait_for_rejoin(rig, &old_identity)
}

fn reinstall_without_renewal(rig: &mut Rig) -> anyhow::Result<()> {
    let old_identity = read_identity(rig)?;
    rig.apply(NO_RENEWAL)?;
    rig.cluster.machine(1).cut_power()?;
    rig.wait_for_ready(&[0])?;
    let advice = Quote("{name} is removed, but it needs a token from `podium token create`")
        .find_in_refusal(rig.podium(&["machine", "replace", "n2", "--reinstall", "--yes"]))?;
    let token = rig.follow(&advice)?;
    rig.cluster.machine(1).blank_disk()?;
    boot_with_token(rig, 1, &token)?;
    wait_for_rejoin(rig, &old_identity)
}

pub(super) fn reset_voters(rig: &mut Rig) -> anyhow::Result<()> {
    let reset = |rig: &Rig, name| rig.podium(&["machine", "reset", name, "--state", "--yes"]);
    rig.wait_for_voters(&[0, 1, 2])?;
    rig.until("a write", |rig| Ok(rig.write(0, "kept")?.then_some(())))?;

    let advice = Quote("while it is a voter: run `podium machine demote {name}` first")
        .find_in_refusal(reset(rig, "n3"))?;
    rig.follow(&advice)?;
    rig.wait_for_voters(&[0, 1, 3])?;
    // The daemon restarts when its machine loses the vote.
    rig.until("n3 to restart", |rig| {
        Ok((rig.console(2).matches("node n3 is ready").count() > 1).then_some(()))
    })?;
    reset(rig, "n3")?;
    rig.wait_for_ready(&[0, 1, 3])?;
    rig.kubectl.run(&["delete", "node/n3", "machine/n3"])?;

    let advice = Quote("cannot wipe {name} while it is a voter: run `podium machine demote {name}` first, or `podium machine remove {name}`")
        .find_in_refusal(reset(rig, "n2"))?;
    rig.follow(&advice.with(&["--yes"]))?;
    rig.until("the power-off", |rig| Ok((!rig.cluster.machine(1).is_on()).then_some(())))?;
    rig.wait_for_ready(&[0, 3])?;
    assert!(!rig.voters()?.contains("n2"));
    assert!(rig.until("the ConfigMaps", |rig| rig.written(0).map(Some))?.contains("kept"));
    Ok(())
}
