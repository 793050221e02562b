//! Behaviour of Kubernetes and containerd that programs rely on, although conformance does not require it.

use anyhow::ensure;
use podium_qemu_tests::scenario::{CLIENT, POD_LIMIT, Rig, native_options};

const HOST_SERVER: &str = "
apiVersion: v1
kind: Pod
metadata: {name: server}
spec:
  hostNetwork: true
  containers:
  - {name: main, image: busybox, command: [httpd, -f, -p, '53'], readinessProbe: {tcpSocket: {port: 53}, periodSeconds: 1}}
";

fn check_token_owner(rig: &mut Rig) -> anyhow::Result<()> {
    let pod = CLIENT
        .replace("spec:", "spec:\n  securityContext: {runAsUser: 1000}")
        .replace("[sleep, '1000000']", "[cat], stdin: true");
    rig.apply(&pod)?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/client", POD_LIMIT])?;
    let found =
        rig.exec(&["stat", "-Lc", "%u %a", "/var/run/secrets/kubernetes.io/serviceaccount/token"])?;
    ensure!(found.trim() == "1000 600", "{found}");
    Ok(())
}

fn check_attach_ends(rig: &mut Rig) -> anyhow::Result<()> {
    rig.kubectl.feed(&["attach", "-i", "client"], "input\n")?;
    rig.until("the input in the log", |rig| {
        Ok(rig.kubectl.run(&["logs", "client"])?.contains("input").then_some(()))
    })
}

fn check_exec_survives(rig: &mut Rig) -> anyhow::Result<()> {
    // The input ends when the client is gone.
    let script = "touch /dev/shm/started; cat; seq 50000 && touch /dev/shm/finished";
    let mut client = rig
        .kubectl
        .command(&["exec", "-i", "client", "--", "sh", "-c", script])
        .stdin(std::process::Stdio::piped())
        .spawn()?;
    let started =
        rig.until("the command to start", |rig| rig.exec(&["ls", "/dev/shm/started"]).map(Some));
    client.kill()?;
    client.wait()?;
    started?;
    rig.until("the command to finish", |rig| rig.exec(&["ls", "/dev/shm/finished"]).map(Some))
        .map(drop)
}

fn check_port_53(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(HOST_SERVER)?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/server", POD_LIMIT])?;
    let answer = rig.exec(&["nslookup", "-type=a", "kubernetes.default.svc.cluster.local"])?;
    ensure!(answer.contains("Address: 10.96.0.1\n"), "{answer}");
    Ok(())
}

mod native {
    use super::*;

    #[test]
    fn pods_and_streams_behave_as_on_containerd() -> anyhow::Result<()> {
        Rig::boot(&native_options("client-expectations", 1)?)?.run(&[
            ("the token belongs to the pod's user", check_token_owner),
            ("attach ends with its input", check_attach_ends),
            ("an exec'd command outlives its client", check_exec_survives),
            ("a hostNetwork pod binds port 53 beside cluster DNS", check_port_53),
        ])
    }
}
