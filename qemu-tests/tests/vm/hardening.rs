//! The confined processes and the host firewall.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::ensure;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, native_options, refused};

const PODS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: client, labels: {app: web}}
spec:
  nodeName: n1
  hostPID: true
  containers: [{name: shell, image: busybox, command: [httpd, -f], securityContext: {privileged: true}}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: NodePort
  selector: {app: web}
  ports: [{name: open, port: 80, nodePort: 30080}, {name: closed, port: 81, targetPort: 80, nodePort: 30081}]
";
/// `find_process NAME` prints the PID of a process.
const HELPERS: &str = "find_process() { grep -lsx $1 /proc/[0-9]*/comm | cut -d/ -f3 | grep .; }
resolve() { nslookup -type=a web.default.svc.cluster.local; }";
/// A source that no machine or client of the test has.
const ELSEWHERE: &str = "192.0.2.0/24";

fn run_script(rig: &Rig, script: &str) -> anyhow::Result<String> {
    rig.exec(&["sh", "-ec", &format!("{HELPERS}\n{script}")])
}

fn wait_for_script(rig: &mut Rig, script: &str) -> anyhow::Result<String> {
    rig.until(script, |rig| run_script(rig, script).map(Some))
}

/// Waits until a process is confined, and checks its capabilities and the files that it sees.
fn check_confined(rig: &mut Rig, name: &str, capabilities: &str, root: &str) -> anyhow::Result<()> {
    let found = wait_for_script(
        rig,
        &format!(
            "cd /proc/$(find_process {name}); grep -q Seccomp:.2 status; grep CapPrm status; ls root/"
        ),
    )?;
    ensure!(found == format!("CapPrm:\t{capabilities:0>16}\n{root}"), "{found}");
    Ok(())
}

fn check_dns(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(PODS)?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/client", POD_LIMIT])?;
    check_confined(rig, "podium-dns", "0", "")?;
    run_script(rig, "nslookup -type=a gateway.podium.test")?;
    let first = run_script(rig, "find_process podium-dns; kill -9 $(find_process podium-dns)")?;
    let second = wait_for_script(rig, "resolve >/dev/null; find_process podium-dns")?;
    ensure!(first != second);

    // An exec ends with `node`, so the queries run in their own session.
    let _ = run_script(
        rig,
        r#"setsid sh -ec 'kill -9 $0; for n in $(seq 200); do nslookup -type=a web.default.svc.cluster.local; done; touch /answered' \
            "$(find_process node)" >/queries 2>&1 & wait"#,
    );
    wait_for_script(rig, "tail /queries >&2; ls /answered")?;
    rig.kubectl.run(&["expose", "pod/client", "--name=later", "--port=80"])?;
    let third = wait_for_script(
        rig,
        "nslookup -type=a later.default.svc.cluster.local >/dev/null; find_process podium-dns",
    )?;
    ensure!(second == third, "the DNS process was not adopted");
    Ok(())
}

fn check_download(rig: &mut Rig) -> anyhow::Result<()> {
    run_script(rig, "setsid nc -ll -p 5000 -e sleep 600 >/dev/null 2>&1 &")?;
    let address = rig.field("default", "pod/client", ".status.podIP")?;
    rig.kubectl.run(&[
        "run",
        "stalled",
        &format!("--image={address}:5000/stalled"),
        r#"--overrides={"spec":{"nodeName":"n1"}}"#,
    ])?;
    check_confined(rig, "podium-download", "0", "etc\n")?;
    let first =
        wait_for_script(rig, "pid=$(find_process podium-download); kill -9 $pid; echo $pid")?;
    wait_for_script(rig, &format!("find_process podium-download | grep -vx {first}"))?;
    rig.kubectl.run(&["delete", "pod/stalled", POD_LIMIT]).map(drop)
}

fn check_unpack(rig: &mut Rig) -> anyhow::Result<()> {
    // Stops the first unpack process that is confined. Shell builtins keep the loop much shorter than a layer takes.
    let watch = "while :; do for process in /proc/[0-9]*; do
        [ -d $process/root/layer ] && kill -STOP ${process#/proc/} && [ -d $process/root/layer ] && exit; done; done";
    run_script(rig, &format!("setsid sh -c '{watch}' >/dev/null 2>&1 &"))?;
    rig.kubectl.run(&[
        "run",
        "redis",
        "--image=k8s.gcr.io/redis:e2e",
        r#"--overrides={"spec":{"nodeName":"n1"}}"#,
    ])?;
    let stopped = "pid=$(find_process podium-unpack); grep -q State:.T /proc/$pid/status; ls /proc/$pid/root/ | grep -vx '[0-9]*'";
    ensure!(wait_for_script(rig, stopped)? == "layer\n");
    run_script(rig, "kill -9 $(find_process podium-unpack)")?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/redis", POD_LIMIT])?;
    ensure!(rig.field("default", "pod/client", "..restartCount")? == "0");
    Ok(())
}

fn apply_firewall(
    rig: &Rig,
    machine: &str,
    firewall: &str,
    timeout: &str,
) -> anyhow::Result<String> {
    let file = rig.config_with("")?;
    let config = std::fs::read_to_string(&file)?
        .replace("\ncluster:\n", &format!("\ncluster:\n  firewall: {firewall}\n"));
    std::fs::write(&file, config)?;
    rig.podium(&["machine", "apply", machine, "--file", &file, "--timeout", timeout])
}

/// Returns the ports of n2 that answer the host: with a TLS alert or an HTTP response.
fn scan(rig: &Rig) -> anyhow::Result<Vec<u16>> {
    let mut open = Vec::new();
    for port in [6443, 6444, 6445, 10250, 30080, 30081] {
        let mut stream = TcpStream::connect(rig.forward_port(1, port)?)?;
        stream.set_read_timeout(Some(Duration::from_secs(2)))?;
        if stream
            .write_all(b"GET / HTTP/1.0\r\n\r\n")
            .and_then(|()| stream.read_exact(&mut [0]))
            .is_ok()
        {
            open.push(port);
        }
    }
    Ok(open)
}

fn wait_for_ports(rig: &mut Rig, expected: &[u16]) -> anyhow::Result<()> {
    rig.until("the open ports", |rig| {
        let open = scan(rig)?;
        ensure!(open == expected, "{open:?}");
        Ok(Some(()))
    })
}

fn check_firewall(rig: &mut Rig) -> anyhow::Result<()> {
    wait_for_ports(rig, &[6443, 6444, 6445, 10250, 30080, 30081])?;
    let firewall = format!(
        "{{apiFrom: [0.0.0.0/0], joinFrom: [], rules: [{{port: 30081, from: [{ELSEWHERE}]}}]}}"
    );
    for machine in ["n1", "n2"] {
        apply_firewall(rig, machine, &firewall, "300")?;
    }
    wait_for_ports(rig, &[6443, 6445, 30080])?;
    refused(
        apply_firewall(rig, "n1", &format!("{{apiFrom: [{ELSEWHERE}]}}"), "8"),
        "not confirmed within 8 s",
    )?;
    rig.cut_all_power()?;
    rig.cluster.power_on()?;
    rig.wait_ready()?;
    wait_for_ports(rig, &[6443, 6445, 30080])
}

mod native {
    use super::*;

    #[test]
    fn parsers_are_confined_and_the_firewall_closes_system_ports() -> anyhow::Result<()> {
        Rig::boot(&native_options("hardening", 2)?)?.run(&[
            ("DNS is confined, restarts, and answers while node restarts", check_dns),
            ("a download is confined, and resumes after a kill", check_download),
            ("unpacking is confined, and a kill costs no pod", check_unpack),
            (
                "the firewall admits machines, and reverts a rule that cuts off the administrator",
                check_firewall,
            ),
        ])
    }
}
