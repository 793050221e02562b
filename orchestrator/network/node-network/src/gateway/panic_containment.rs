//! Keeps one Ingress or route that causes a panic from breaking the translation of all others. Translation reads all
//! objects at once, so the offending object is found by bisection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use podium_node_common::quarantine;
use podium_std_ext::MutexExt as _;
use podium_store::{Revision, View};
use podium_types::ObjectKey;
use podium_types::gateway::{
    GATEWAYS, GRPC_ROUTES, HTTP_ROUTES, TCP_ROUTES, TLS_ROUTES, UDP_ROUTES,
};
use podium_types::kind::resources::INGRESSES;
use podium_types::panic_containment::{Panic, contain};

pub(super) const COMPONENT: &str = "gateway";

type Keys = BTreeSet<Arc<str>>;

/// The objects that the last route translation left out because they cause a panic.
static OMITTED: Mutex<Keys> = Mutex::new(Keys::new());

/// Calls `translate` repeatedly, passing the keys of objects to leave out, until it does not panic. The omitted objects
/// are reported as quarantined.
pub(super) fn isolate<T>(view: &View, translate: impl FnMut(Keys) -> T) -> T {
    // Gateways first: a route has no effect without its Gateway, which would otherwise get the blame.
    let kinds = [GATEWAYS, INGRESSES, HTTP_ROUTES, GRPC_ROUTES, TLS_ROUTES, TCP_ROUTES, UDP_ROUTES];
    let list_by_age = |kind| {
        let prefix = ObjectKey::prefix(&kind, None);
        let by_age: BTreeSet<(Revision, Arc<str>)> = view
            .range(&prefix)
            .map(|record| (record.mod_revision, Arc::clone(&record.key)))
            .collect();
        by_age.into_iter().map(|(_, key)| key)
    };
    let (result, culprits) = bisect(kinds.into_iter().flat_map(list_by_age).collect(), translate);
    let mut omitted = OMITTED.lock_unpoisoned();
    for key in omitted.iter().chain(culprits.keys()) {
        if let Some(object) = ObjectKey::parse(key) {
            quarantine::set(COMPONENT, object, culprits.get(key).cloned());
        }
    }
    *omitted = culprits.into_keys().collect();
    result
}

/// Finds the objects that cause a panic by bisection. Returns the result of `translate` without them, and the panic of
/// each. If several panic only together, the last in `suspects` is left out. A panic that occurs with all suspects left
/// out is not caught.
fn bisect<T>(
    mut suspects: Vec<Arc<str>>,
    mut translate: impl FnMut(Keys) -> T,
) -> (T, BTreeMap<Arc<str>, Panic>) {
    let mut culprits = BTreeMap::new();
    loop {
        let mut translate_without = |omitted: &[Arc<str>]| {
            contain(COMPONENT, || translate(culprits.keys().chain(omitted).cloned().collect()))
        };
        let panic = match translate_without(&[]) {
            Ok(result) => return (result, culprits),
            Err(panic) => panic,
        };
        // The shortest prefix of the suspects that panics ends with a culprit.
        let prefix_lengths: Vec<usize> = (0..suspects.len()).collect();
        let shortest_failing =
            prefix_lengths.partition_point(|kept| translate_without(&suspects[*kept..]).is_ok());
        let Some(culprit) = shortest_failing.checked_sub(1) else { panic.resume() };
        culprits.insert(suspects.remove(culprit), panic);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bisection_omits_only_the_objects_that_panic() {
        podium_types::panic_containment::enable();
        let suspects = ["a", "b", "c", "d", "e"].map(Arc::from).into();
        let (hidden, culprits) = bisect(suspects, |hidden| {
            assert!(
                hidden.contains("a") && (hidden.contains("c") || hidden.contains("e")),
                "injected"
            );
            hidden
        });
        assert_eq!(hidden, ["a", "e"].map(Arc::from).into());
        assert!(culprits.keys().eq(&hidden));
    }
}
