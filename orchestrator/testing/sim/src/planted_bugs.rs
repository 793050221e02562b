//! The list of bugs that can be switched on in the simulated crates, to check that the simulator detects them (mutation testing).

use std::fmt;

use podium_api::planted_bugs as api;
use podium_bootstrap::planted_bugs as bootstrap;
use podium_controllers::planted_bugs as controllers;
use podium_leader::planted_bugs as leader;
use podium_pod_lifecycle::planted_bugs as pod_lifecycle;
use podium_store::planted_bugs as store;

/// An injected bug, or none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlantedBugs {
    store: Option<store::Bug>,
    api: Option<api::Bug>,
    controllers: Option<controllers::Bug>,
    bootstrap: Option<bootstrap::Bug>,
    leader: Option<leader::Bug>,
    pod_lifecycle: Option<pod_lifecycle::Bug>,
}

/// The error for an unknown bug name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct UnknownBug {
    name: String,
}

impl fmt::Display for UnknownBug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let known = PlantedBugs::names();
        if known.is_empty() {
            return write!(f, "{} needs a build with the feature planted-bugs", self.name);
        }
        write!(f, "no planted bug is called {}; there are {}", self.name, known.join(", "))
    }
}

impl PlantedBugs {
    /// No injected bug.
    #[must_use]
    pub fn none() -> Self {
        Self::default()
    }

    /// Returns the bug's name, if one is set.
    #[must_use]
    pub fn name(self) -> Option<String> {
        list_bugs().into_iter().find(|(_, bugs)| *bugs == self).map(|(name, _)| name)
    }

    /// Sets or clears the thread-local bug switches. Runs without a bug must call it too.
    pub(crate) fn plant(self) {
        api::plant(self.api);
        bootstrap::plant(self.bootstrap);
        controllers::plant(self.controllers);
        leader::plant(self.leader);
        pod_lifecycle::plant(self.pod_lifecycle);
        store::plant(self.store);
    }

    /// Returns the names of all bugs that this build can inject.
    #[must_use]
    pub fn names() -> Vec<String> {
        list_bugs().into_iter().map(|(name, _)| name).collect()
    }

    /// Looks up a bug by name.
    pub fn named(name: &str) -> Result<Self, UnknownBug> {
        let entry = list_bugs().into_iter().find(|(candidate, _)| candidate == name);
        entry.map(|(_, bugs)| bugs).ok_or_else(|| UnknownBug { name: name.to_owned() })
    }
}

fn list_bugs() -> Vec<(String, PlantedBugs)> {
    if !podium_planted_bugs::ENABLED {
        return Vec::new();
    }
    let none = PlantedBugs::none();
    [
        name_each(api::Bug::ALL, |api| PlantedBugs { api, ..none }),
        name_each(bootstrap::Bug::ALL, |bootstrap| PlantedBugs { bootstrap, ..none }),
        name_each(leader::Bug::ALL, |leader| PlantedBugs { leader, ..none }),
        name_each(pod_lifecycle::Bug::ALL, |pod_lifecycle| PlantedBugs { pod_lifecycle, ..none }),
        name_each(store::Bug::ALL, |store| PlantedBugs { store, ..none }),
        name_each(controllers::Bug::ALL, |controllers| {
            // The API rejects a second binding, so binding twice needs two bugs.
            let binds_twice = controllers == Some(controllers::Bug::DoubleBind);
            PlantedBugs {
                controllers,
                api: binds_twice.then_some(api::Bug::BindOverwrites),
                ..none
            }
        }),
    ]
    .concat()
}

fn name_each<B: Copy + fmt::Debug>(
    bugs: &[B],
    select: impl Fn(Option<B>) -> PlantedBugs,
) -> Vec<(String, PlantedBugs)> {
    bugs.iter().map(|bug| (snake_case(&format!("{bug:?}")), select(Some(*bug)))).collect()
}

/// Converts a name such as `DoubleBind` to `double_bind`.
fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for (index, letter) in name.chars().enumerate() {
        if letter.is_uppercase() && index > 0 {
            snake.push('_');
        }
        snake.extend(letter.to_lowercase());
    }
    snake
}
