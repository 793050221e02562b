//! Service clients that open a new connection per request and never retry.

use anyhow::bail;
use podium_local_cluster::links::machine_name;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig};

/// Client pod. It appends a dot to `sent` for each request and to `failed` for each failure. It never forks, not even to sleep, because
/// that would saturate an emulated machine.
const CLIENT: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: client-NODE}
spec:
  nodeName: NODE
  # A machine that has come back is taken for lost a little longer.
  tolerations: [{operator: Exists}]
  terminationGracePeriodSeconds: 1
  containers:
  - name: shell
    image: static-bash
    imagePullPolicy: IfNotPresent
    command:
    - bash
    - -c
    - |
      cd /tmp; : > errors; : > failed; : > sent
      mkfifo never; trap '' PIPE
      while :; do
        echo -n . >> sent; answer=; SECONDS=0
        { printf 'GET / HTTP/1.0\r\n\r\n' >&0; read -r -t 20 -N 999 answer; } 2>> errors <> /dev/tcp/$0/80
        [[ $answer = *here? && $SECONDS -le 20 ]] || echo -n . >> failed
        read -t 0.25 <> never
      done
    - ADDRESS
"#;

/// Counts of sent and failed requests.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RequestStats {
    pub(crate) sent: u64,
    pub(crate) failed: u64,
}

fn pod(machine: u16) -> String {
    format!("client-{}", machine_name(machine))
}

/// Creates or replaces the client on a machine.
pub(crate) fn place(rig: &Rig, machine: u16) -> anyhow::Result<()> {
    let address = ["get", "service", "web", "-o", "jsonpath={.spec.clusterIP}"];
    let address = rig.kubectl.run(&address)?;
    let name = pod(machine);
    rig.kubectl.run(&["delete", "pod", &name, "--ignore-not-found", "--now", POD_LIMIT])?;
    rig.apply(&CLIENT.replace("NODE", &machine_name(machine)).replace("ADDRESS", &address))?;
    let name = format!("pod/{name}");
    rig.kubectl.run(&["wait", "--for=condition=Ready", &name, POD_LIMIT]).map(drop)
}

/// Waits until each of these machines' clients has started `count` more requests, and returns the totals.
pub(crate) fn after(rig: &mut Rig, machines: &[u16], count: u64) -> anyhow::Result<RequestStats> {
    let mut all = RequestStats::default();
    for machine in machines {
        let mut begun = None;
        let told = rig.until("a client's next requests", |rig| {
            let now = told(rig, *machine)?;
            let begun = *begun.get_or_insert(now.sent);
            Ok((now.sent >= begun + count).then_some(now))
        })?;
        all = RequestStats { sent: all.sent + told.sent, failed: all.failed + told.failed };
    }
    Ok(all)
}

fn told(rig: &Rig, machine: u16) -> anyhow::Result<RequestStats> {
    // Read the failures first, so that they never exceed the sent count.
    let count = "wc -c < /tmp/failed; wc -c < /tmp/sent";
    let counts = rig.kubectl.run(&["exec", &pod(machine), "--", "sh", "-c", count])?;
    let mut numbers = counts.split_whitespace().map(str::parse);
    let (Some(Ok(failed)), Some(Ok(sent))) = (numbers.next(), numbers.next()) else {
        bail!("{} says {counts:?}", pod(machine))
    };
    Ok(RequestStats { sent, failed })
}

/// Returns the clients' last error messages.
pub(crate) fn errors(rig: &Rig, machines: &[u16]) -> String {
    let of = |machine: &u16| {
        let pod = pod(*machine);
        let errors = rig.kubectl.run(&["exec", &pod, "--", "tail", "-n", "20", "/tmp/errors"]);
        format!("{pod}: {}", errors.unwrap_or_else(|error| format!("{error:#}")))
    };
    machines.iter().map(of).collect::<Vec<_>>().join("\n")
}
