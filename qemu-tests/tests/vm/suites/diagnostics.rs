//! Diagnostics suite: injects fifteen faults in turn into a three-machine cluster, and checks that Trouble objects and `podium why` report
//! each one promptly and clear afterwards.
//!
//! `make suite ONLY=diagnostics` runs it. A failing case does not stop the others.

mod cases;
mod environment;

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use serde_json::Value;

use cases::{CASES, Case, FaultAction};
use environment::Fixture;

use crate::suites::parameters;

const TROUBLES: &str = "/apis/podium.dev/v1/troubles";
/// Detection time above which a case fails.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(90);
/// Time allowed for a diagnosis to clear. NTP polls and controller retries happen within a minute.
const CLEAR_TIMEOUT: Duration = Duration::from_secs(150);
const PAUSE: Duration = Duration::from_millis(400);

/// The diagnosis of a fault and its detection time.
struct Diagnosis {
    trouble: Value,
    after: Duration,
}

#[test]
fn injected_faults_are_diagnosed() -> anyhow::Result<()> {
    let chosen = choose(&parameters::scenarios()?)?;
    let real_timings = parameters::real_timings()?;
    let mut stage = Fixture::boot(real_timings)?;
    let accelerator = stage.rig.cluster.accelerator().0;
    let factor = if real_timings { 1 } else { accelerator.timings_factor() };
    let mut table = format!(
        "\nThree machines ({accelerator:?}, `timings.factor` {factor}).\n\n| fault | reason | seconds |\n|---|---|---|\n"
    );
    let mut failed = Vec::new();
    let mut note = |name: &'static str, done: anyhow::Result<()>| {
        if let Err(error) = done {
            println!("FAILED {name}: {error:#}");
            failed.push(name);
        }
    };
    note("before", check_no_problems(&mut stage));
    for case in chosen {
        let began = Instant::now();
        println!("== {}", case.name);
        let told = check_diagnosis(&mut stage, case);
        writeln!(table, "{}", row(case, told.as_ref().ok()))?;
        note(case.name, told.map(|told| print(case, &told)));
        note(case.name, is_healed(&mut stage, case).context("after it was healed"));
        note(case.name, stage.sweep());
        println!("   the case took {:.0} s", began.elapsed().as_secs_f64());
    }
    note("after", check_no_problems(&mut stage));
    println!("{table}");
    failed.dedup();
    let consoles = stage.rig.cluster.layout().cluster();
    ensure!(failed.is_empty(), "failed: {}; consoles: {}", failed.join(" "), consoles.display());
    Ok(())
}

fn choose(words: &[String]) -> anyhow::Result<Vec<&'static Case>> {
    let all: &'static [Case] = &CASES;
    let find = |word: &String| {
        let numbered = word.parse::<usize>().ok().and_then(|it| all.get(it.checked_sub(1)?));
        numbered.or_else(|| all.iter().find(|case| case.name == word)).with_context(|| {
            let names: Vec<&str> = all.iter().map(|case| case.name).collect();
            format!("{word:?} is none of {}", names.join(", "))
        })
    };
    if words.is_empty() { Ok(all.iter().collect()) } else { words.iter().map(find).collect() }
}

/// Injects the fault, and checks that the Trouble list and `podium why` report the same diagnosis.
fn check_diagnosis(stage: &mut Fixture, case: &Case) -> anyhow::Result<Diagnosis> {
    stage.cast()?;
    (case.inject)(stage).context("inject the fault")?;
    let began = Instant::now();
    until(stage, DETECTION_TIMEOUT, case.meanwhile, |stage| {
        let all = troubles(stage)?;
        let is_it = |it: &Value| it["reason"] == case.reason && names_all(stage, case, it).is_ok();
        ensure!(all.iter().any(is_it), "the list has:{}", lines(&all));
        Ok(())
    })
    .with_context(|| format!("{} with {:?} and {:?}", case.reason, case.cause, case.next))?;
    let after = began.elapsed();
    let about = stage.fill(case.about);
    let trouble = until(stage, DETECTION_TIMEOUT, case.meanwhile, |stage| {
        let trouble = stage.ask("GET", &path_of(&about), &Value::Null)?;
        ensure!(
            trouble["reason"] == case.reason,
            "unexpected diagnosis for {about}:{}",
            lines(&[trouble])
        );
        names_all(stage, case, &trouble)?;
        let said = why(stage, &about)?;
        let says = |field: &str| said.contains(&words(text(&trouble, field)));
        ensure!(says("cause") && says("next"), "unexpected output of `podium why {about}`: {said}");
        Ok(trouble)
    })?;
    Ok(Diagnosis { trouble, after })
}

fn is_healed(stage: &mut Fixture, case: &Case) -> anyhow::Result<()> {
    (case.heal)(stage)?;
    let about = stage.fill(case.about);
    until(stage, CLEAR_TIMEOUT, case.meanwhile, |stage| {
        let all = troubles(stage)?;
        ensure!(all.iter().all(|it| it["reason"] != case.reason), "the list has:{}", lines(&all));
        let own = stage.ask("GET", &path_of(&about), &Value::Null)?;
        // A node may have unrelated problems, but a workload must be healthy.
        let runs = own["severity"] == "Fine" || about.starts_with("node/");
        ensure!(runs, "unexpected diagnosis for {about}:{}", lines(&[own]));
        Ok(())
    })
}

/// Checks that a healthy cluster reports no problems, however slow its machines are.
fn check_no_problems(stage: &mut Fixture) -> anyhow::Result<()> {
    let nothing: FaultAction = |_| Ok(());
    until(stage, DETECTION_TIMEOUT, nothing, |stage| {
        let all = troubles(stage)?;
        ensure!(all.is_empty(), "without a fault the list has:{}", lines(&all));
        Ok(())
    })
}

/// Retries `look` until it succeeds. After `limit`, returns its last error.
fn until<T>(
    stage: &mut Fixture,
    limit: Duration,
    meanwhile: FaultAction,
    mut look: impl FnMut(&mut Fixture) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let began = Instant::now();
    loop {
        match meanwhile(stage).and_then(|()| look(stage)) {
            Ok(found) => return Ok(found),
            Err(error) if began.elapsed() > limit => {
                return Err(error.context(format!("waited {limit:?}")));
            }
            Err(_) => std::thread::park_timeout(PAUSE),
        }
    }
}

fn troubles(stage: &mut Fixture) -> anyhow::Result<Vec<Value>> {
    let list = stage.ask("GET", TROUBLES, &Value::Null)?;
    list["items"].as_array().cloned().context("a list without items")
}

/// Returns the API path for a subject such as `node/n2` or `deployment/web`.
fn path_of(about: &str) -> String {
    let namespace = if about.starts_with("node/") { "kube-system" } else { "default" };
    format!("/apis/podium.dev/v1/namespaces/{namespace}/troubles/{}", about.replace('/', "."))
}

fn names_all(stage: &Fixture, case: &Case, trouble: &Value) -> anyhow::Result<()> {
    for (field, names) in [("cause", case.cause), ("next", case.next)] {
        let said = text(trouble, field);
        if let Some(name) = names.iter().map(|it| stage.fill(it)).find(|it| !said.contains(it)) {
            bail!("{field} does not name {name:?}: {said}");
        }
    }
    Ok(())
}

/// Returns the output of `podium why` regardless of its exit code, which is non-zero when it finds a problem.
fn why(stage: &Fixture, about: &str) -> anyhow::Result<String> {
    let program = std::env::var_os("PODIUM").context("PODIUM names the program (make sets it)")?;
    let mut command = std::process::Command::new(program);
    let output = command.args(stage.rig.podium_arguments(&["why", about])).output()?;
    Ok(words(&String::from_utf8_lossy(&[output.stdout, output.stderr].concat())))
}

/// Normalizes whitespace.
fn words(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn text<'a>(trouble: &'a Value, field: &str) -> &'a str {
    trouble[field].as_str().unwrap_or_default()
}

fn lines(troubles: &[Value]) -> String {
    let line = |it: &Value| {
        let [reason, cause, next] = ["reason", "cause", "next"].map(|field| text(it, field));
        format!("\n   {} {reason}: {cause} {next}", text(&it["metadata"], "name"))
    };
    if troubles.is_empty() { " nothing".to_owned() } else { troubles.iter().map(line).collect() }
}

fn print(case: &Case, told: &Diagnosis) {
    println!("   {}\n   {}", text(&told.trouble, "cause"), text(&told.trouble, "next"));
    println!("   {} after {:.1} s", case.reason, told.after.as_secs_f64());
}

fn row(case: &Case, told: Option<&Diagnosis>) -> String {
    let (name, reason) = (case.name.replace('-', " "), case.reason);
    let Some(told) = told else { return format!("| {name} | `{reason}` | not detected |") };
    format!("| {name} | `{reason}` | {:.1} |", told.after.as_secs_f64())
}
