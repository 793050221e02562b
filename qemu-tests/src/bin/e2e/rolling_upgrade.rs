//! Three machines go to the next version, one after the other, under clients that write, clients that read what was written, and clients of
//! a Service that never try a request again.
//!
//! The next version is the one under test with another number. All times are real ones, and may be as much longer as an emulated machine is
//! slower ([`podium_local_cluster::Cluster::patient`]). `make campaign ONLY=rollout` runs it, for ten minutes; `vm::slots` shows as much of
//! one machine at every change.

use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::{Firmware, OsImage};
use podium_local_cluster::cluster::GATEWAY;
use podium_qemu_tests::linearizability;
use podium_qemu_tests::register_clients::{Clients, Load};
use podium_qemu_tests::scenario::{PATIENCE, POD_LIMIT, Rig, blank, image};
use podium_qemu_tests::versions::{MACHINES, Next, blessed};
use podium_switch::OutsidePort;

const ALL: [u16; 3] = [0, 1, 2];
/// Where clients of the Service tell what became of each request.
const COUNTER_PORT: u16 = 7070;
const LOAD: Load = Load { writers: 1, readers: 1, registers: 3 };

/// From the order to the last machine's service.
const LIMIT: Duration = Duration::from_secs(180);
/// For how long nobody may get an answer to a write while one machine after the other goes.
const GAP: Duration = Duration::from_secs(1);

/// A server for each machine, and two clients of them. A client that is told to end finishes its request.
const PODS: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 20
      containers:
      - name: web
        image: busybox
        imagePullPolicy: IfNotPresent
        command:
        - sh
        - -c
        - |
          mkdir /www; echo here >/www/index.html
          httpd -f -p 8080 -h /www & server=$!
          trap 'kill $server; sleep 2; exit 0' TERM
          while true; do wait $server; sleep 1; done
        readinessProbe: {httpGet: {port: 8080}, periodSeconds: 1}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: web}}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: client}
spec:
  replicas: 2
  selector: {matchLabels: {app: client}}
  template:
    metadata: {labels: {app: client}}
    spec:
      terminationGracePeriodSeconds: 60
      containers:
      - name: client
        image: busybox
        imagePullPolicy: IfNotPresent
        command:
        - sh
        - -c
        - |
          trap 'end=now' TERM
          while [ -z \"$end\" ]; do
            answer=$(printf 'GET / HTTP/1.0\\r\\n\\r\\n' | nc -w 20 $WEB_SERVICE_HOST 80 2>&1 | tail -n 1)
            echo \"$answer\" | nc -w 20 COUNTER
          done
";

/// What clients of the Service have been told.
#[derive(Default)]
struct Counter {
    answered: AtomicU64,
    failed: AtomicU64,
}

impl Counter {
    /// Counts what is said at an address of this host.
    fn listen(self: &Arc<Self>) -> anyhow::Result<SocketAddr> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let (address, counter) = (listener.local_addr()?, Arc::clone(self));
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let mut line = String::new();
                // Whoever is cut off in the middle has said nothing.
                match BufReader::new(stream).read_line(&mut line) {
                    Ok(1..) if line == "here\n" => counter.answered.fetch_add(1, Ordering::Relaxed),
                    Ok(1..) => {
                        println!("a request failed: {line:?}");
                        counter.failed.fetch_add(1, Ordering::Relaxed)
                    }
                    _ => 0,
                };
            }
        });
        Ok(address)
    }

    fn answered(&self) -> u64 {
        self.answered.load(Ordering::Relaxed)
    }
}

fn go_to_the_next_version(rig: &mut Rig, counter: &Counter) -> anyhow::Result<()> {
    let image = OsImage::open(&image()?)?;
    rig.wait_blessed(&image.version()?.to_string())?;
    rig.apply(&PODS.replace("COUNTER", &format!("{GATEWAY} {COUNTER_PORT}")))?;
    for deployment in ["deployment/web", "deployment/client"] {
        rig.kubectl.run(&["rollout", "status", deployment, POD_LIMIT])?;
    }
    let next = Next::after(&image)?;
    next.hand_over(rig, ALL[2])?;
    let clients = Clients::start(&mut rig.cluster, &ALL, LOAD)?;
    clients.wait_for_writes(10, PATIENCE)?;
    rig.until("requests", |_| Ok((counter.answered() > 10).then_some(())))?;

    let started = Instant::now();
    next.ask(rig)?;
    let limit = rig.cluster.patient(LIMIT);
    let status = rig.follow_upgrade(limit, |_, _| Ok(()))?;
    ensure!(status["failed"].is_null(), "{status}");
    let took = started.elapsed();
    clients.wait_for_writes(10, PATIENCE)?;
    let done = clients.stop()?;
    let (gap, most) = (linearizability::longest_gap(&done), rig.cluster.patient(GAP));
    let (answered, failed) = (counter.answered(), counter.failed.load(Ordering::Relaxed));
    println!(
        "{} on {} machines after {:.1}s, longest gap between writes {:.2}s (timings.factor {}); \
         {failed} of {} requests failed",
        next.version,
        ALL.len(),
        took.as_secs_f64(),
        gap.as_secs_f64(),
        rig.cluster.accelerator().0.timings_factor(),
        answered + failed,
    );
    linearizability::check(&done)?;
    ensure!(failed == 0, "{failed} requests failed");
    ensure!(gap <= most, "nobody could write for {gap:?}, longer than {most:?}");
    let machines = rig.list(MACHINES)?;
    ensure!(machines.iter().all(|machine| blessed(machine) == Some(next.version.as_str())));
    Ok(())
}

pub(crate) fn run() -> anyhow::Result<()> {
    let counter = Arc::<Counter>::default();
    let port = OutsidePort { port: COUNTER_PORT, target: counter.listen()? };
    let options = ClusterOptions {
        machines: 3,
        firmware: Firmware::Uefi,
        outside: vec![port],
        ..blank("vm-upgrade")?
    };
    let mut rig = Rig::boot(&options)?;
    let done = go_to_the_next_version(&mut rig, &counter);
    done.with_context(|| rig.cluster.consoles())
}
