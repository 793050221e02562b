//! Availability probe for a Service: client pods send requests without retries, and report each result to the host.

use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::scenario::{POD_LIMIT, Rig};
use podium_local_cluster::cluster::GATEWAY;
use podium_switch::OutsidePort;

/// The port on the cluster's gateway to which clients report.
const REPORT_PORT: u16 = 7070;

const SERVERS: &str = "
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
        # An emulated machine on a busy host can take more than the default second to respond.
        readinessProbe: {httpGet: {port: 8080}, periodSeconds: 1, timeoutSeconds: 10}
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
";

/// A client finishes its request on SIGTERM.
const CLIENTS: &str = "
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
            sleep INTERVAL
          done
";

pub struct ServiceProbe {
    address: SocketAddr,
    counts: Arc<Counts>,
}

#[derive(Default)]
struct Counts {
    succeeded: AtomicU64,
    failed: AtomicU64,
}

impl ServiceProbe {
    pub fn listen() -> anyhow::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let probe = Self { address: listener.local_addr()?, counts: Arc::default() };
        let counts = Arc::clone(&probe.counts);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // A connection from a machine that reboots may never close.
                let counts = Arc::clone(&counts);
                std::thread::spawn(move || counts.record(stream));
            }
        });
        Ok(probe)
    }

    /// The host port that the machines must be able to reach.
    pub fn port(&self) -> OutsidePort {
        OutsidePort { port: REPORT_PORT, target: self.address }
    }

    /// Starts the servers, then the clients, which pause for `interval` between requests.
    pub fn deploy(&self, rig: &mut Rig, interval: Duration) -> anyhow::Result<()> {
        let clients = CLIENTS
            .replace("COUNTER", &format!("{GATEWAY} {REPORT_PORT}"))
            .replace("INTERVAL", &interval.as_secs_f64().to_string());
        for (manifest, name) in [(SERVERS, "deployment/web"), (&clients, "deployment/client")] {
            rig.apply(manifest)?;
            rig.kubectl.run(&["rollout", "status", name, POD_LIMIT])?;
        }
        rig.until("requests", |_| Ok((self.succeeded() > 10).then_some(())))
    }

    pub fn succeeded(&self) -> u64 {
        self.counts.succeeded.load(Ordering::Relaxed)
    }

    pub fn failed(&self) -> u64 {
        self.counts.failed.load(Ordering::Relaxed)
    }
}

impl Counts {
    fn record(&self, stream: TcpStream) {
        let mut line = String::new();
        let Ok(1..) = BufReader::new(stream).read_line(&mut line) else { return };
        if line == "here\n" {
            self.succeeded.fetch_add(1, Ordering::Relaxed);
        } else {
            println!("a request failed: {line:?}");
            self.failed.fetch_add(1, Ordering::Relaxed);
        }
    }
}
