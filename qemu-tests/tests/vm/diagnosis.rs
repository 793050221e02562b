//! Checks `podium why` against a real client of a Service, an Ingress and a volume: while the client fails there is a finding about the
//! cause, and afterwards there is none.

use std::time::{Duration, Instant};

use anyhow::ensure;
use podium_local_cluster::fault::Fault;
use podium_qemu_tests::scenario::{Rig, client_on, native_options};

const APPLICATION: &str = include_str!("../../fixtures/diagnosis.yaml");

#[derive(Clone, Copy, Debug)]
enum Breakage {
    /// Replaces text in the manifest.
    Edit(&'static str, &'static str),
    FillVolume,
    Drain,
    PowerOff(&'static [u16]),
}

/// Each breakage, and the reason that names it.
const CASES: [(Breakage, &str); 22] = [
    (Breakage::FillVolume, "VolumeFull"),
    (Breakage::Edit("0.0.0.0", "127.0.0.1"), "PortClosed"),
    (
        Breakage::Edit("example.com/team", "traefik.ingress.kubernetes.io/router.middlewares"),
        "NotAccepted",
    ),
    (Breakage::Edit("egress: [{}]", "egress: [{ports: [{port: 8080}]}]"), "TrafficDenied"),
    (Breakage::Edit("ingress: [{}]", "ingress: [{from: [{podSelector: {}}]}]"), "TrafficDenied"),
    (Breakage::Edit("ingress: [{}]", "ingress: [{ports: [{port: 80}]}]"), "TrafficDenied"),
    (Breakage::Edit("targetPort: 8080", "targetPort: 8081"), "PortClosed"),
    (Breakage::Edit("targetPort: 8080", "targetPort: http"), "WrongTargetPort"),
    (Breakage::Edit("selector: {app: web}", "selector: {app: wep}"), "NoPodMatches"),
    (Breakage::Edit("number: 80", "number: 81"), "BackendMissing"),
    (Breakage::Edit("service: {name: web", "service: {name: wep"), "BackendMissing"),
    (Breakage::Edit("ingressClassName: podium", "ingressClassName: absent"), "ClassMissing"),
    (
        Breakage::Edit(
            "busybox\n        imagePullPolicy: IfNotPresent",
            "absent\n        imagePullPolicy: Never",
        ),
        "ImageNotFound",
    ),
    (Breakage::Edit("[httpd,", "[httpx,"), "StartFailed"),
    (Breakage::Edit("-h, /www", "-h, /absent"), "CrashLoop"),
    (Breakage::Edit("configMap: {name: site", "configMap: {name: absent"), "ConfigMissing"),
    (Breakage::Edit("claimName: data", "claimName: absent"), "ClaimMissing"),
    (Breakage::Edit("cpu: 10m", "cpu: 1000"), "NoRoom"),
    (Breakage::Edit("serviceAccountName: default", "serviceAccountName: absent"), "CreateRefused"),
    (Breakage::Drain, "Cordoned"),
    (Breakage::PowerOff(&[1]), "VoterDown"),
    (Breakage::PowerOff(&[1, 2]), "NoQuorum"),
];

impl Breakage {
    fn inject(self, rig: &mut Rig) -> anyhow::Result<()> {
        match self {
            Self::Edit(correct, wrong) => {
                ensure!(APPLICATION.contains(correct), "{correct}");
                rig.apply(&APPLICATION.replace(correct, wrong)).map(drop)
            }
            Self::FillVolume => rig
                .shell(
                    "default",
                    "deploy/web",
                    "for n in 1 2 3; do cat /dev/zero >>/data/filler; sync /data/filler; done",
                )
                .map(drop),
            Self::Drain => rig.kubectl.run(&["drain", "n2"]).map(drop),
            Self::PowerOff(machines) => machines
                .iter()
                .try_for_each(|machine| rig.cluster.inject(&Fault::PowerOff(*machine)).map(drop)),
        }
    }

    fn heal(self, rig: &mut Rig) -> anyhow::Result<()> {
        match self {
            Self::Edit(..) => rig.apply(APPLICATION).map(drop),
            Self::FillVolume => rig.shell("default", "deploy/web", "rm /data/filler").map(drop),
            Self::Drain => rig.kubectl.run(&["uncordon", "n2"]).map(drop),
            Self::PowerOff(machines) => machines
                .iter()
                .try_for_each(|machine| rig.cluster.inject(&Fault::PowerOn(*machine)).map(drop)),
        }
    }
}

fn send_requests(rig: &Rig) -> anyhow::Result<String> {
    let gateway = rig.field("default", "pod/client", ".status.hostIP")?;
    let request = "timeout 3 wget -qO- --header 'Host: shop.example.org' http://$server/cgi-bin/write | grep written";
    rig.exec(&["sh", "-ec", &format!("for server in web {gateway}; do {request}; done")])
}

fn list_reasons(rig: &Rig) -> anyhow::Result<String> {
    rig.kubectl.run(&[
        "get",
        "troubles",
        "-A",
        "--field-selector=severity!=Waiting",
        "-o=jsonpath={..reason}",
    ])
}

fn wait_until_healthy(rig: &mut Rig) -> anyhow::Result<()> {
    rig.until("a working client and no finding", |rig| {
        send_requests(rig)?;
        // Exits with an error while it lists a problem.
        rig.podium(&["why"]).map(|_| Some(()))
    })
}

fn start(name: &str, machines: u16) -> anyhow::Result<Rig> {
    let mut rig = Rig::boot(&native_options(name, machines)?)?;
    rig.apply(APPLICATION)?;
    rig.apply(&client_on("client", "n1"))?;
    wait_until_healthy(&mut rig)?;
    Ok(rig)
}

/// Returns the time from the breakage to its diagnosis. The client cannot have failed for longer than that.
fn run_round(rig: &mut Rig, breakage: Breakage, reason: &str) -> anyhow::Result<Duration> {
    let started = Instant::now();
    breakage.inject(rig)?;
    rig.until(&format!("{reason} after {breakage:?}"), |rig| {
        let reasons = list_reasons(rig)?;
        ensure!(reasons.contains(reason), "only {reasons:?}");
        Ok(Some(()))
    })?;
    let delay = started.elapsed();
    rig.until(&format!("the client to fail after {breakage:?}"), |rig| {
        Ok(send_requests(rig).err())
    })?;
    breakage.heal(rig)?;
    wait_until_healthy(rig)?;
    Ok(delay)
}

mod native {
    use super::*;

    #[test]
    fn nodes_and_the_gateway_report_what_only_they_know() -> anyhow::Result<()> {
        let mut rig = start("diagnosis", 2)?;
        CASES[..5]
            .iter()
            .try_for_each(|(breakage, reason)| run_round(&mut rig, *breakage, reason).map(drop))
    }
}

mod long {
    use std::hash::{DefaultHasher, Hash as _, Hasher as _};

    use super::*;

    #[test]
    fn backend_that_fails_only_in_its_responses_is_diagnosed() -> anyhow::Result<()> {
        let mut rig = start("diagnosis-responses", 2)?;
        let breakage = Breakage::Edit("Content-Type: text/plain", "Status: 500 Broken");
        breakage.inject(&mut rig)?;
        rig.until("RequestsFail", |rig| {
            let gateway = rig.field("default", "pod/client", ".status.hostIP")?;
            let url = format!("http://{gateway}/cgi-bin/write");
            let is_failing =
                rig.exec(&["wget", "-qO-", "--header", "Host: shop.example.org", &url]).is_err();
            Ok((is_failing && list_reasons(rig)? == "RequestsFail").then_some(()))
        })?;
        breakage.heal(&mut rig)?;
        wait_until_healthy(&mut rig)
    }

    #[test]
    fn random_breakages_are_diagnosed_and_then_cleared() -> anyhow::Result<()> {
        let mut random = DefaultHasher::new();
        std::env::var("PODIUM_TEST_SEED").unwrap_or_default().hash(&mut random);
        let mut rig = start("diagnosis-random", 3)?;
        let mut remaining = Vec::new();
        for round in 1..=60 {
            if remaining.is_empty() {
                remaining.extend(CASES);
            }
            round.hash(&mut random);
            let (breakage, reason) =
                remaining.swap_remove(random.finish() as usize % remaining.len());
            let delay = run_round(&mut rig, breakage, reason)?;
            println!("round {round}: {reason} after {:.1} s: {breakage:?}", delay.as_secs_f64());
        }
        Ok(())
    }
}
