//! Tests of a pod's network and file systems, as seen from inside the pod.
//!
//! The scenarios run in order on one machine. Kernel state that pods cannot see, such as the nftables table `podium`, is tested in its own
//! crate.

mod mounts;

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::registry::content;
use podium_qemu_tests::scenario::{CLIENT, POD_LIMIT, Rig, Scenario, native_options};
use podium_switch::OutsidePort;

/// Gateway port of the test's external HTTP server.
const OUTSIDE_PORT: u16 = 7080;
/// Response body of the external server.
const OUTSIDE_WORD: &str = "from outside";

/// A privileged pod with the machine's network, processes and disk.
const HOST: &str = "
apiVersion: v1
kind: Pod
metadata: {name: host, labels: {app: host}}
spec:
  hostNetwork: true
  hostPID: true
  dnsPolicy: ClusterFirstWithHostNet
  terminationGracePeriodSeconds: 1
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sh, -c, 'mkdir /www; echo from the host >/www/index.html; exec httpd -f -vv -p 8081 -h /www']
    securityContext: {privileged: true}
    volumeMounts: [{name: state, mountPath: /state}]
  volumes: [{name: state, hostPath: {path: /var, type: Directory}}]
";

/// A web server and a UDP echo behind one Service, and one whose Service has no endpoint.
const SERVERS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: server, labels: {app: server}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: web
    image: netcat
    imagePullPolicy: IfNotPresent
    command: [sh, -c, 'mkdir /www; echo from the server >/www/index.html; head -c 1000000 /dev/zero >/www/large; exec httpd -f -vv -p 8080 -h /www']
    readinessProbe: {httpGet: {port: 8080}, periodSeconds: 1}
  - name: echo
    image: netcat
    imagePullPolicy: IfNotPresent
    command: [sh, -c, 'mkfifo /tmp/back; while true; do netcat -u -l -w 2 9000 </tmp/back | tee /tmp/back; done']
---
apiVersion: v1
kind: Service
metadata: {name: server}
spec:
  selector: {app: server}
  ports:
  - {name: web, port: 80, targetPort: 8080}
  - {name: echo, port: 90, targetPort: 9000, protocol: UDP}
---
apiVersion: v1
kind: Service
metadata: {name: nobody}
spec: {selector: {app: nobody}, ports: [{port: 80}]}
";

fn pods_come_to_run(rig: &mut Rig) -> anyhow::Result<()> {
    let image = content::netcat(&rig.cluster.layout().cache())?;
    rig.cluster.registry().context("the rig has a registry")?.push(&image)?;
    for manifest in [&CLIENT.replace("image: busybox", "image: netcat"), HOST, SERVERS] {
        rig.apply(manifest)?;
    }
    for pod in ["client", "host", "server"] {
        rig.kubectl.run(&["wait", "--for=condition=Ready", &format!("pod/{pod}"), POD_LIMIT])?;
    }
    Ok(())
}

/// Runs a script in a container of a pod.
fn shell(rig: &Rig, pod: &str, container: &str, script: &str) -> anyhow::Result<String> {
    rig.kubectl.run(&["exec", pod, "-c", container, "--", "sh", "-c", script])
}

fn host(rig: &Rig, script: &str) -> anyhow::Result<String> {
    shell(rig, "host", "shell", script)
}

fn address_of(rig: &Rig, pod: &str) -> anyhow::Result<String> {
    rig.kubectl.run(&["get", "pod", pod, "-o", "jsonpath={.status.podIP}"])
}

fn log_of(rig: &Rig, pod: &str, container: &str) -> anyhow::Result<String> {
    rig.kubectl.run(&["logs", pod, "-c", container])
}

fn links_and_routes_are_as_drawn(rig: &mut Rig) -> anyhow::Result<()> {
    let pod = address_of(rig, "client")?;
    let inside = rig.exec(&["ip", "route"])?;
    ensure!(
        inside == "default via 10.244.0.1 dev eth0 \n10.244.0.1 dev eth0 scope link \n",
        "{inside}"
    );
    let link = rig.exec(&["ip", "-o", "addr", "show", "eth0"])?;
    ensure!(link.contains(&format!("inet {pod}/32")), "{link}");
    let loopback = rig.exec(&["ip", "-o", "addr", "show", "lo"])?;
    ensure!(loopback.contains("inet 127.0.0.1/8"), "{loopback}");
    let uid = rig.kubectl.run(&["get", "pod", "client", "-o", "jsonpath={.metadata.uid}"])?;
    let veth: String = "veth".chars().chain(uid.chars().filter(|it| *it != '-').take(11)).collect();
    let routes = host(rig, "ip route")?;
    for route in [
        format!("{pod} dev {veth} scope link  src 10.244.0.1"),
        "10.244.0.0/16 dev podium0 scope link  src 10.244.0.1".to_owned(),
        "10.96.0.0/16 dev podium0 scope link  src 10.244.0.1".to_owned(),
        "default via 10.77.0.1 dev eth0".to_owned(),
    ] {
        ensure!(routes.contains(&route), "no route {route:?}:\n{routes}");
    }
    let own = host(rig, "ip -o addr show podium0")?;
    ensure!(own.contains("inet 10.244.0.1/32") && own.contains("inet 10.96.0.10/32"), "{own}");
    Ok(())
}

fn pods_reach_each_other_by_tcp_and_udp(rig: &mut Rig) -> anyhow::Result<()> {
    let (server, client) = (address_of(rig, "server")?, address_of(rig, "client")?);
    let page = rig.exec(&["wget", "-q", "-O", "-", &format!("http://{server}:8080/")])?;
    ensure!(page == "from the server\n", "{page:?}");
    let log = log_of(rig, "server", "web")?;
    ensure!(log.contains(&format!("[::ffff:{client}]")), "the server sees another source:\n{log}");
    let large =
        rig.exec(&["sh", "-c", &format!("wget -q -O - http://{server}:8080/large | wc -c")])?;
    ensure!(large == "1000000\n", "{large}");
    udp(rig, ("client", "shell"), &server, 9000)
}

/// Retries a UDP echo from a container, because datagrams may be lost and the server restarts between clients.
fn udp(rig: &mut Rig, (pod, container): (&str, &str), to: &str, port: u16) -> anyhow::Result<()> {
    let script = format!("echo word | netcat -u -w 1 {to} {port}");
    rig.until("the word to come back", |rig| {
        Ok((shell(rig, pod, container, &script)?.lines().next() == Some("word")).then_some(()))
    })
}

fn pod_and_node_reach_each_other_without_translation(rig: &mut Rig) -> anyhow::Result<()> {
    let (server, client) = (address_of(rig, "server")?, address_of(rig, "client")?);
    let page = host(rig, &format!("wget -q -O - http://{server}:8080/"))?;
    ensure!(page == "from the server\n", "{page:?}");
    let log = log_of(rig, "server", "web")?;
    ensure!(log.contains("[::ffff:10.244.0.1]"), "the node does not use its pod address:\n{log}");
    let page = rig.exec(&["wget", "-q", "-O", "-", "http://10.77.0.10:8081/"])?;
    ensure!(page == "from the host\n", "{page:?}");
    let log = log_of(rig, "host", "shell")?;
    ensure!(log.contains(&format!("[::ffff:{client}]")), "the node sees another source:\n{log}");
    Ok(())
}

fn services_work_from_pod_and_node(rig: &mut Rig) -> anyhow::Result<()> {
    let address =
        rig.kubectl.run(&["get", "service", "server", "-o", "jsonpath={.spec.clusterIP}"])?;
    for script in
        ["wget -q -O - http://server/".to_owned(), format!("wget -q -O - http://{address}/")]
    {
        let page = rig.exec(&["sh", "-c", &script])?;
        ensure!(page == "from the server\n", "{script}: {page:?}");
    }
    for script in [
        "wget -q -O - http://server.default.svc.cluster.local/".to_owned(),
        format!("wget -q -O - http://{address}/"),
    ] {
        let page = host(rig, &script)?;
        ensure!(page == "from the server\n", "on the node, {script}: {page:?}");
    }
    Ok(())
}

fn requests_to_the_api_are_passed_on_to_pods_and_to_no_loopback(
    rig: &mut Rig,
) -> anyhow::Result<()> {
    let get = |path: &str| {
        let path = format!("/api/v1/namespaces/default/{path}/proxy/");
        rig.kubectl.run(&["get", "--raw", &path])
    };
    for (path, expected) in [
        ("pods/server:8080", "from the server\n"),
        ("services/server:web", "from the server\n"),
        ("pods/host:8081", "from the host\n"),
    ] {
        let page = get(path)?;
        ensure!(page == expected, "{path}: {page:?}");
    }
    // httpd daemonizes.
    host(rig, "httpd -p 127.0.0.1:8082 -h /www")?;
    ensure!(host(rig, "wget -q -O - http://127.0.0.1:8082/")? == "from the host\n");
    ensure!(get("pods/host:8082").is_err(), "the loopback of the machine is reached");
    Ok(())
}

fn a_pod_reaches_its_own_service(rig: &mut Rig) -> anyhow::Result<()> {
    // The short name would resolve to the pod's own address through its hosts file.
    let url = "http://server.default.svc.cluster.local/";
    let page = shell(rig, "server", "web", &format!("wget -q -O - {url}"))?;
    ensure!(page == "from the server\n", "{page:?}");
    let log = log_of(rig, "server", "web")?;
    let own = address_of(rig, "server")?;
    ensure!(
        !log.contains(&format!("[::ffff:{own}]")),
        "it answers itself past the service:\n{log}"
    );
    let address =
        rig.kubectl.run(&["get", "service", "server", "-o", "jsonpath={.spec.clusterIP}"])?;
    udp(rig, ("client", "shell"), &address, 90)?;
    udp(rig, ("server", "web"), &address, 90)
}

fn a_service_without_endpoints_refuses_at_once(rig: &mut Rig) -> anyhow::Result<()> {
    let said = rig.exec(&["sh", "-c", "timeout 20 wget -q -O - http://nobody/ 2>&1; echo $?"])?;
    ensure!(said.contains("Connection refused") && said.ends_with("\n1\n"), "{said:?}");
    Ok(())
}

/// busybox cannot authenticate to the API, so the test sends plain HTTP and expects a TLS alert (RFC 8446, 6: type 21, two bytes).
fn a_pod_reaches_the_api_as_kubernetes_default(rig: &mut Rig) -> anyhow::Result<()> {
    for script in [
        r"printf 'GET / HTTP/1.0\r\n\r\n' | nc -w 10 kubernetes.default 443 | xxd -p",
        r#"printf 'GET / HTTP/1.0\r\n\r\n' | nc -w 10 "$KUBERNETES_SERVICE_HOST" "$KUBERNETES_SERVICE_PORT" | xxd -p"#,
    ] {
        let alert = rig.exec(&["sh", "-c", script])?;
        ensure!(alert.starts_with("150303000202"), "{script}: {alert:?}");
    }
    let alert = host(rig, r"printf 'GET / HTTP/1.0\r\n\r\n' | nc -w 10 10.96.0.1 443 | xxd -p")?;
    ensure!(alert.starts_with("150303000202"), "on the node: {alert:?}");
    Ok(())
}

fn a_pod_reaches_the_outside_by_name_tcp_and_udp(rig: &mut Rig) -> anyhow::Result<()> {
    let url = format!("http://gateway.podium.test:{OUTSIDE_PORT}/");
    let page = rig.exec(&["wget", "-q", "-O", "-", &url])?;
    ensure!(page == OUTSIDE_WORD, "{page:?}");
    // The gateway only responds to LAN addresses, so this also tests masquerading.
    let found = rig.exec(&["nslookup", "-type=a", "registry.podium.test", "10.77.0.1"])?;
    ensure!(found.contains("Address: 10.77.0.1\n"), "{found}");
    Ok(())
}

const NAMED: &str = "
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {clusterIP: None, selector: {app: db}, ports: [{name: sql, port: 5432}]}
---
apiVersion: v1
kind: Service
metadata: {name: out}
spec: {type: ExternalName, externalName: gateway.podium.test}
---
apiVersion: v1
kind: Pod
metadata: {name: db, labels: {app: db}}
spec:
  hostname: db-0
  subdomain: db
  setHostnameAsFQDN: true
  terminationGracePeriodSeconds: 0
  containers:
  - {name: web, image: busybox, imagePullPolicy: IfNotPresent, command: [sh, -c, 'hostname >/tmp/index.html; exec httpd -f -p 5432 -h /tmp']}
";

fn pods_and_services_are_found_by_their_names(rig: &mut Rig) -> anyhow::Result<()> {
    const FULL: &str = "db-0.db.default.svc.cluster.local";
    rig.apply(NAMED)?;
    let page =
        |rig: &mut Rig| rig.exec(&["wget", "-q", "-O", "-", "http://db-0.db:5432/"]).map(Some);
    let hostname = rig.until("the pod to have its name", page)?;
    ensure!(hostname.trim() == FULL, "{hostname}");
    let script = format!(
        "nslookup -type=srv _sql._tcp.db.default.svc.cluster.local; nslookup {}; wget -q -O - http://out:{OUTSIDE_PORT}/",
        address_of(rig, "db")?
    );
    let said = rig.exec(&["sh", "-c", &script])?;
    for part in [&format!(" 5432 {FULL}"), &format!("name = {FULL}"), OUTSIDE_WORD] {
        ensure!(said.contains(part), "no {part:?} in {said}");
    }
    rig.kubectl.run(&["delete", "pod", "db", POD_LIMIT])?;
    let gone = format!("nslookup -type=a {FULL} 2>&1 || true");
    rig.until("its name to go with it", |rig| {
        Ok(rig.exec(&["sh", "-c", &gone])?.contains("NXDOMAIN").then_some(()))
    })
}

/// The stub domain's first nameserver is unreachable.
fn a_stub_domain_is_asked_of_its_own_servers(rig: &mut Rig) -> anyhow::Result<()> {
    for (servers, word) in [("", "SERVFAIL"), (", 10.77.0.1", "Address: 10.77.0.1\n")] {
        let head = "apiVersion: podium.dev/v1\nkind: StubDomain\nmetadata: {name: podium.test}";
        rig.apply(&format!("{head}\nspec: {{nameservers: ['127.0.0.1:1'{servers}]}}\n"))?;
        let look = ["sh", "-c", "nslookup -type=a gateway.podium.test 2>&1 || true"];
        rig.until(word, |rig| Ok(rig.exec(&look)?.contains(word).then_some(())))?;
    }
    rig.kubectl.run(&["delete", "stubdomain", "podium.test"]).map(drop)
}

/// Queries to node-local DNS must bypass conntrack. Only DNS entries are counted, because other connections vary. A tracked query to the
/// gateway is the positive control.
fn a_thousand_look_ups_leave_no_tracked_connection(rig: &mut Rig) -> anyhow::Result<()> {
    let script = "
tracked() { grep 'dport=53 ' /proc/net/nf_conntrack; }
for pid in $(pidof sleep); do tr '\\0' ' ' </proc/$pid/cmdline | grep -q 'sleep 1000000' && pod=$pid; done
look() { nsenter -t $pod -m -n nslookup \"$@\" >/dev/null; }
done=0
while [ $done -lt 1000 ]; do look server.default.svc.cluster.local && done=$((done + 1)) || exit 1; done
look -type=a registry.podium.test 10.77.0.1
echo $done $(tracked | grep -vc ' dst=10.77.0.1 ') $(tracked | grep -c ' dst=10.77.0.1 ')
tracked
";
    let said = host(rig, script)?;
    let numbers = said.lines().next().unwrap_or_default().split(' ');
    let numbers: Vec<u32> = numbers.filter_map(|it| it.parse().ok()).collect();
    let &[done, cluster, gateway] = numbers.as_slice() else { anyhow::bail!("{said}") };
    ensure!(done == 1000 && cluster == 0, "{cluster} of {done} look-ups are tracked:\n{said}");
    ensure!(gateway > 0, "a tracked look-up does not show: {said}");
    Ok(())
}

/// Answers each connection with [`OUTSIDE_WORD`], until the test ends.
fn outside() -> anyhow::Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    std::thread::spawn(move || {
        listener.incoming().flatten().for_each(|stream| drop(answer(stream)));
    });
    Ok(address)
}

fn answer(mut stream: TcpStream) -> std::io::Result<()> {
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    let _ = stream.read(&mut [0; 4096])?;
    let length = OUTSIDE_WORD.len();
    write!(stream, "HTTP/1.0 200 OK\r\nContent-Length: {length}\r\n\r\n{OUTSIDE_WORD}")
}

fn links_go_with_their_pods(rig: &mut Rig) -> anyhow::Result<()> {
    let veths = "ip -o link | grep -c ': veth'";
    ensure!(host(rig, veths)? == "2\n");
    rig.kubectl.run(&["delete", "pod", "server", POD_LIMIT])?;
    rig.until("the pod's link to go", |rig| Ok((host(rig, veths)? == "1\n").then_some(())))?;
    let routes = host(rig, "ip route")?;
    ensure!(routes.matches("veth").count() == 1, "{routes}");
    Ok(())
}

mod native {
    use super::*;

    #[test]
    fn pod_networking_services_and_dns_work() -> anyhow::Result<()> {
        let scenarios: [Scenario; 14] = [
            ("pods come to run", pods_come_to_run),
            ("links and routes are as drawn", links_and_routes_are_as_drawn),
            ("pods reach each other by TCP and UDP", pods_reach_each_other_by_tcp_and_udp),
            (
                "pod and node reach each other without translation",
                pod_and_node_reach_each_other_without_translation,
            ),
            ("services work from pod and node", services_work_from_pod_and_node),
            ("a pod reaches its own service", a_pod_reaches_its_own_service),
            // Must follow the hairpin scenario, because the server logs these requests with its own address.
            (
                "requests to the API are passed on to pods and to no loopback",
                requests_to_the_api_are_passed_on_to_pods_and_to_no_loopback,
            ),
            (
                "a service without endpoints refuses at once",
                a_service_without_endpoints_refuses_at_once,
            ),
            (
                "a pod reaches the API as kubernetes.default",
                a_pod_reaches_the_api_as_kubernetes_default,
            ),
            (
                "a pod reaches the outside by name, TCP and UDP",
                a_pod_reaches_the_outside_by_name_tcp_and_udp,
            ),
            (
                "pods and services are found by their names",
                pods_and_services_are_found_by_their_names,
            ),
            (
                "a stub domain is asked of its own servers",
                a_stub_domain_is_asked_of_its_own_servers,
            ),
            (
                "a thousand look-ups leave no tracked connection",
                a_thousand_look_ups_leave_no_tracked_connection,
            ),
            ("links go with their pods", links_go_with_their_pods),
        ];
        let port = OutsidePort { port: OUTSIDE_PORT, target: outside()? };
        let options = ClusterOptions {
            outside_ports: vec![port],
            ..native_options("native-pod-network", 1)?
        };
        Rig::boot(&options)?.run(&scenarios)
    }
}
