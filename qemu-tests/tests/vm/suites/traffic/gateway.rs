//! Gateway availability test: keep-alive clients of a voter and a worker see no errors while everything behind the gateway changes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_qemu_tests::scenario::{GatewayClient, POD_LIMIT, Rig, SHOP, blank};

/// Interval between a client's requests, which leaves CPU time for emulated machines.
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);
/// Script that prints the PID of the main `node` process, which has no arguments.
const NODE: &str = r#"for p in /proc/[0-9]*; do [ "$(tr -d '\0' <$p/cmdline)" = /node ] && echo ${p#/proc/}; done 2>/dev/null; true"#;

#[test]
fn no_visitor_of_the_gateway_notices() -> anyhow::Result<()> {
    let mut rig = Rig::boot(&blank("traffic-gateway")?.with_workers(1))?;
    rig.apply(SHOP)?;
    let certificate = rig.certify_shop()?;
    rig.wait_for_pods("gateway", &["inspector"])?;
    let visitors = [rig.visit(0, &certificate)?, rig.visit(1, &certificate)?];
    let is_over = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let visits = visitors.map(|visitor| scope.spawn(move || keep_asking(visitor, is_over)));
        let changed = change_everything(&mut rig);
        is_over.store(true, Ordering::Relaxed);
        for (node, visit) in ["n1", "n2"].into_iter().zip(visits) {
            let told = visit.join().ok().context("a visitor has panicked")?;
            println!("through {node}: {}", told.with_context(|| format!("through {node}"))?);
        }
        changed
    })
}

fn keep_asking(mut visitor: GatewayClient, is_over: &AtomicBool) -> anyhow::Result<String> {
    let (mut count, mut longest, mut last) = (0, Duration::ZERO, String::new());
    while !is_over.load(Ordering::Relaxed) {
        let asked = Instant::now();
        last = visitor.ask().with_context(|| format!("after {count} answers"))?;
        (count, longest) = (count + 1, longest.max(asked.elapsed()));
        std::thread::sleep(REQUEST_INTERVAL);
    }
    ensure!(last == "third", "the last answer was {last}");
    Ok(format!("{count} requests on one connection, none failed, the longest {longest:.2?}"))
}

fn change_everything(rig: &mut Rig) -> anyhow::Result<()> {
    renew(rig)?;
    roll_out(rig, "second")?;
    let (node, gateway) = (rig.inspect(NODE)?, rig.inspect("echo $gateway")?);
    // The response would come through the process that is killed.
    let _ =
        rig.inspect(&format!("kill -9 {}", node.split_whitespace().collect::<Vec<_>>().join(" ")));
    rig.until("another node program", |rig| Ok((rig.inspect(NODE)? != node).then_some(())))?;
    renew(rig)?;
    ensure!(
        rig.inspect("echo $gateway")? == gateway,
        "the new node has not taken the gateway over"
    );
    roll_out(rig, "third")
}

fn renew(rig: &mut Rig) -> anyhow::Result<()> {
    let certificate = rig.certify_shop()?;
    let began = Instant::now();
    (0..2).try_for_each(|machine| rig.visit(machine, &certificate).map(drop))?;
    println!(
        "a new certificate is shown by both nodes: {:.1}s of the rig",
        began.elapsed().as_secs_f64()
    );
    Ok(())
}

/// Rolls out a new backend and waits until the old pod is gone.
fn roll_out(rig: &mut Rig, word: &str) -> anyhow::Result<()> {
    rig.kubectl_in("gateway", &["set", "env", "deployment/shop", &format!("WORD={word}")])?;
    rig.kubectl_in("gateway", &["rollout", "status", "deployment/shop", POD_LIMIT])?;
    rig.until("the old pod to be gone", |rig| {
        let pods = rig.kubectl_in("gateway", &["get", "pods", "-l", "app=shop", "-o", "name"])?;
        Ok((pods.lines().count() == 1).then_some(()))
    })
}
