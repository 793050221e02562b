//! Client compatibility tests with kubectl 1.33 and 1.37, and Helm 3 and 4. The results are printed as a table.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;

use anyhow::ensure;
use podium_local_cluster::links::machine_name;
use podium_qemu_tests::client_compat::{self, Client, HELM, KUBECTL, ListeningCommand, Table};
use podium_qemu_tests::scenario::{
    CLIENT, POD_LIMIT, Rig, Scenario, WAIT_TIMEOUT, http_get, native_options,
};
use podium_qemu_tests::terminal::Terminal;
use podium_qemu_tests::tools::Tool;

fn kubectl(rig: &Rig, minor: u32) -> anyhow::Result<Tool> {
    let layout = rig.cluster.layout();
    Tool::kubectl(&layout.cache(), minor, &layout.kubeconfig())
}

fn every_command_of_kubectl(rig: &mut Rig) -> anyhow::Result<()> {
    let client = |minor: u32| {
        let namespace = format!("kubectl-{minor}");
        kubectl(rig, minor).map(|tool| Client { tool, namespace })
    };
    Table::of(&[client(33)?, client(37)?], KUBECTL, &machine_name(0), true).map(drop)
}

fn a_chart_by_both_helms(rig: &mut Rig) -> anyhow::Result<()> {
    let layout = rig.cluster.layout();
    let client = |minor, namespace: &str| {
        rig.kubectl.run(&["create", "namespace", namespace])?;
        let tool = Tool::helm(&layout.cache(), minor, &layout.kubeconfig())?;
        Ok::<_, anyhow::Error>(Client { tool, namespace: namespace.to_owned() })
    };
    let clients = [client(31, "helm-3")?, client(37, "helm-4")?];
    Table::of(&clients, HELM, &machine_name(0), true).map(drop)
}

/// `kubectl proxy` serves clients without certificates on a TCP port or a Unix socket.
fn a_proxy_leads_to_the_api(rig: &mut Rig) -> anyhow::Result<()> {
    let proxy = ListeningCommand::proxy(&rig.kubectl, "--port=0")?;
    let answer = http_get(proxy.address()?, "/api")?;
    ensure!(answer.contains("APIVersions"), "{answer}");
    let folder = tempfile::tempdir()?;
    let socket = folder.path().join("proxy");
    let _proxy =
        ListeningCommand::proxy(&rig.kubectl, &format!("--unix-socket={}", socket.display()))?;
    let mut stream = UnixStream::connect(&socket)?;
    stream.write_all(b"GET /api HTTP/1.0\r\nHost: localhost\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    ensure!(answer.contains("APIVersions"), "{answer}");
    Ok(())
}

fn ports_of_pods_are_reached(rig: &mut Rig) -> anyhow::Result<()> {
    let web = client_compat::files().join("web.yaml");
    rig.kubectl.run(&["apply", "-f", &web.display().to_string()])?;
    rig.kubectl.run(&["rollout", "status", "deployment/web", POD_LIMIT])?;
    for minor in [33, 37] {
        for target in ["deployment/web", "service/web"] {
            let port = if target.starts_with("service") { 80 } else { 8080 };
            let forward =
                ListeningCommand::port_forward(&kubectl(rig, minor)?, "default", target, port)?;
            // Test sequential connections while another stays open.
            let first = TcpStream::connect(forward.address()?)?;
            for _ in 0..3 {
                let answer = http_get(forward.address()?, "/")?;
                ensure!(answer.contains("404 Not Found"), "{target} by 1.{minor}: {answer:?}");
            }
            drop(first);
        }
    }
    Ok(())
}

fn a_node_port_leads_to_its_service(rig: &mut Rig) -> anyhow::Result<()> {
    let patch = r#"{"spec":{"type":"NodePort","ports":[{"port":80,"nodePort":30080}]}}"#;
    rig.kubectl.run(&["patch", "service", "web", "-p", patch])?;
    let port = rig.cluster.forward("0:30080".parse()?)?;
    rig.until("an answer through the node's port", |_| {
        Ok(http_get(port, "/")?.contains("404 Not Found").then_some(()))
    })
}

fn a_followed_log_ends_with_its_pod(rig: &mut Rig) -> anyhow::Result<()> {
    let counter = "run counter --image=busybox --image-pull-policy=IfNotPresent --command -- sh -c";
    let words: Vec<&str> = counter.split(' ').chain(["seq 1 5; sleep 1000000"]).collect();
    rig.kubectl.run(&words)?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/counter", POD_LIMIT])?;
    let mut follower = Terminal::start(rig.kubectl.command(&["logs", "-f", "counter"]), 24, 80)?;
    follower.read_until("1\r\n2\r\n3\r\n4\r\n5\r\n", WAIT_TIMEOUT)?;
    rig.kubectl.run(&["delete", "pod", "counter", "--grace-period=1"])?;
    let end = follower.wait(WAIT_TIMEOUT)?;
    ensure!(end.success(), "logs -f: {end}");
    Ok(())
}

/// Uses only the in-cluster configuration: the API address, the CA and a ServiceAccount token.
fn a_pod_asks_the_api_as_its_account(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(CLIENT)?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/client", POD_LIMIT])?;
    let program = rig.kubectl.command(&[]).get_program().to_string_lossy().into_owned();
    rig.kubectl.run(&["cp", &program, "client:/tmp/kubectl"])?;
    let said = rig.exec(&["/tmp/kubectl", "auth", "whoami"])?;
    ensure!(said.contains("system:serviceaccount:default:default"), "{said}");
    Ok(())
}

fn an_approved_request_becomes_a_certificate(rig: &mut Rig) -> anyhow::Result<()> {
    let request = client_compat::files().join("jane.yaml");
    rig.kubectl.run(&["create", "-f", &request.display().to_string()])?;
    rig.kubectl.run(&["certificate", "approve", "jane"])?;
    rig.kubectl.run(&["wait", "--for=jsonpath={.status.certificate}", "csr/jane", POD_LIMIT])?;
    let said = rig.kubectl.run(&["get", "csr", "jane"])?;
    ensure!(said.contains("Approved,Issued"), "{said}");
    Ok(())
}

/// CEL rules and policies are evaluated in a child process of the node.
fn a_custom_kind_is_like_any_other(rig: &mut Rig) -> anyhow::Result<()> {
    let definition = client_compat::files().join("gadgets.yaml");
    let definition = definition.display().to_string();
    rig.kubectl.run(&["apply", "-f", &definition])?;
    let make = |spec: &str| {
        rig.apply(&format!(
            "apiVersion: example.org/v1\nkind: Gadget\nmetadata: {{name: g}}\nspec: {{{spec}}}"
        ))
    };
    for (spec, why) in
        [("count: 10", "too many"), ("count: 7", "seven is taken"), ("cuont: 1", "spec.cuont")]
    {
        let refusal = make(spec).err().map(|error| format!("{error:#}")).unwrap_or_default();
        ensure!(refusal.contains(why), "{spec}: {refusal}");
    }
    make("")?;
    rig.kubectl.run(&["scale", "gadget/g", "--current-replicas=1", "--replicas=3"])?;
    let table = rig.kubectl.run(&["get", "gd"])?;
    ensure!(table.split_whitespace().eq(["NAME", "COUNT", "g", "3"]), "{table}");
    let explained = rig.kubectl.run(&["explain", "gadget.spec.count"])?;
    ensure!(explained.contains("How many there are"), "{explained}");
    rig.kubectl.run(&["delete", "-f", &definition, POD_LIMIT]).map(drop)
}

mod native {
    use super::*;

    #[test]
    fn common_kubectl_and_helm_commands_work() -> anyhow::Result<()> {
        let scenarios: [Scenario; 3] = [
            ("every command of kubectl", every_command_of_kubectl),
            ("a chart by both helms", a_chart_by_both_helms),
            ("a custom kind is like any other", a_custom_kind_is_like_any_other),
        ];
        Rig::boot(&native_options("native-clients", 1)?)?.run(&scenarios)
    }

    #[test]
    fn clients_reach_pods_and_pods_reach_the_api() -> anyhow::Result<()> {
        let scenarios: [Scenario; 6] = [
            ("a proxy leads to the API", a_proxy_leads_to_the_api),
            ("ports of pods are reached", ports_of_pods_are_reached),
            ("a node port leads to its service", a_node_port_leads_to_its_service),
            ("a followed log ends with its pod", a_followed_log_ends_with_its_pod),
            ("a pod asks the API as its account", a_pod_asks_the_api_as_its_account),
            (
                "an approved request becomes a certificate",
                an_approved_request_becomes_a_certificate,
            ),
        ];
        Rig::boot(&native_options("native-clients-ways", 1)?)?.run(&scenarios)
    }
}
