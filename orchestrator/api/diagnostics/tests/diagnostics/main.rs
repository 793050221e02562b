//! Tests of diagnoses against fixtures of faulty cluster state. The end-to-end suite `troubles` verifies that a real cluster produces such
//! state.

mod backups;
mod budget;
mod capacity;
mod cluster;
mod evidence;
mod fixture;
mod ingresses;
mod load_balancers;
mod manifests;
mod observations;
mod operators;
mod pods;
mod policy_limits;
mod pvcs;
mod quarantine;
mod warnings;
mod workloads;

#[test]
fn every_reason_is_documented() {
    let page = include_str!("../../../../../docs/operate/troubleshooting.md");
    for reason in podium_diagnostics::Reason::ALL {
        let word = format!("`{}`", reason.as_str());
        assert!(page.lines().any(|row| row.starts_with('|') && row.contains(&word)), "{word}");
    }
}
