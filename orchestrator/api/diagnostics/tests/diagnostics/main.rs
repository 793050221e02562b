//! Faults as the cluster writes them down, and what is said of them. That it does write so, the campaign `troubles` shows.

mod backups;
mod budget;
mod capacity;
mod cluster;
mod fixture;
mod ingresses;
mod load_balancers;
mod pods;
mod pvcs;
mod quarantine;
mod workloads;

#[test]
fn every_reason_has_a_row_in_the_page() {
    let page = include_str!("../../../../../docs/why.md");
    for reason in podium_diagnostics::Reason::ALL {
        let word = format!("`{}`", reason.as_str());
        assert!(page.lines().any(|row| row.starts_with('|') && row.contains(&word)), "{word}");
    }
}
