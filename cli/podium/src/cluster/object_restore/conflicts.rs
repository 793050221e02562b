//! The error for existing objects that keep a restore from succeeding, with its remedies.

use podium_backup::partial::{Item, State};
use podium_types::ObjectKey;
use podium_types::kind::resources;

use super::{format_arguments, format_key};

/// Fails if other data is in the way, or if the name of a named object is taken.
pub(super) fn check(items: &[Item], named: &[ObjectKey], retry: &str) -> anyhow::Result<()> {
    let obstacles = find_obstacles(items, named);
    if obstacles.is_empty() {
        return Ok(());
    }
    let mut lines = vec![
        "the requested version is not in place, because another one exists and was not overwritten".to_owned(),
        "To replace it, stop the workloads that use it and delete it. This can erase its data, if the trash is off or the volume is NFS or CSI:".to_owned(),
    ];
    for item in &obstacles {
        lines.push(format!("  kubectl delete {}", format_arguments(&item.new_key())));
    }
    lines.push(format!("Then {retry}, and start the workloads again."));
    if obstacles.iter().all(|item| !named.contains(&item.key)) {
        let selectors: Vec<String> = obstacles.iter().map(|item| format_key(&item.key)).collect();
        lines
            .push(format!("To keep it and restore the rest, pass --skip {}.", selectors.join(",")));
    }
    if let [only] = named
        && only.resource != resources::CUSTOM_RESOURCE_DEFINITIONS
        && (only.resource == resources::NAMESPACES
            || obstacles.iter().all(|item| item.key == *only))
    {
        lines.push("To restore beside it, pass --as with an unused name.".to_owned());
    }
    anyhow::bail!(lines.join("\n"))
}

/// An existing namespace or CRD is an obstacle only if there was nothing to do for its contents.
fn find_obstacles<'a>(items: &'a [Item], named: &[ObjectKey]) -> Vec<&'a Item> {
    let has_work = items.iter().any(|item| {
        item.is_pending()
            || item.has_conflict()
            || matches!(item.state, State::Restored | State::Failed(_) | State::Excluded)
    });
    let is_obstacle = |item: &&Item| {
        let is_container = [resources::NAMESPACES, resources::CUSTOM_RESOURCE_DEFINITIONS]
            .contains(&item.key.resource);
        let is_name_taken = matches!(item.state, State::Exists { .. }) && named.contains(&item.key);
        item.has_conflict() || (is_name_taken && !(is_container && has_work))
    };
    items.iter().filter(is_obstacle).collect()
}
