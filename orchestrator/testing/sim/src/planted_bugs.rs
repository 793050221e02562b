//! The list of bugs that can be switched on in the simulated crates, to check that the simulator detects them (mutation testing).

use std::fmt;

/// An injected bug, or none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlantedBugs {
    /// Store bugs.
    pub store: podium_store::Bugs,
    /// API pipeline bugs.
    pub api: podium_api::planted_bugs::Bugs,
    #[cfg(feature = "planted-bugs")]
    control: Option<podium_controllers::planted_bugs::Bug>,
    #[cfg(feature = "planted-bugs")]
    forming: Option<podium_bootstrap::planted_bugs::Bug>,
    #[cfg(feature = "planted-bugs")]
    lead: Option<podium_leader::planted_bugs::Bug>,
    #[cfg(feature = "planted-bugs")]
    pod: Option<podium_pod_lifecycle::planted_bugs::Bug>,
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
    #[cfg(not(feature = "planted-bugs"))]
    pub fn name(self) -> Option<String> {
        None
    }

    /// Returns the bug's name, if one is set.
    #[must_use]
    #[cfg(feature = "planted-bugs")]
    pub fn name(self) -> Option<String> {
        all().into_iter().find(|(_, mistakes)| *mistakes == self).map(|(name, _)| name)
    }

    /// Sets or clears the thread-local bug switches. Runs without a bug must call it too.
    pub(crate) fn plant(self) {
        #[cfg(feature = "planted-bugs")]
        {
            podium_controllers::planted_bugs::plant(self.control);
            podium_bootstrap::planted_bugs::plant(self.forming);
            podium_leader::planted_bugs::plant(self.lead);
            podium_pod_lifecycle::planted_bugs::plant(self.pod);
        }
    }

    /// Returns the names of all bugs that this build can inject.
    #[must_use]
    #[cfg(not(feature = "planted-bugs"))]
    pub fn names() -> Vec<String> {
        Vec::new()
    }

    /// Looks up a bug by name.
    #[cfg(not(feature = "planted-bugs"))]
    pub fn named(name: &str) -> Result<Self, UnknownBug> {
        Err(UnknownBug { name: name.to_owned() })
    }

    /// Returns the names of all bugs that this build can inject.
    #[must_use]
    #[cfg(feature = "planted-bugs")]
    pub fn names() -> Vec<String> {
        all().into_iter().map(|(name, _)| name).collect()
    }

    /// Looks up a bug by name.
    #[cfg(feature = "planted-bugs")]
    pub fn named(name: &str) -> Result<Self, UnknownBug> {
        let found = all().into_iter().find(|(known, _)| known == name);
        found.map(|(_, mistakes)| mistakes).ok_or_else(|| UnknownBug { name: name.to_owned() })
    }
}

#[cfg(feature = "planted-bugs")]
fn all() -> Vec<(String, PlantedBugs)> {
    let none = PlantedBugs::none();
    let store = podium_store::Bug::ALL.iter().map(|bug| {
        (bug.name().to_owned(), PlantedBugs { store: podium_store::Bugs::only(*bug), ..none })
    });
    let api = podium_api::planted_bugs::Bug::ALL.iter().map(|bug| {
        (
            bug.name().to_owned(),
            PlantedBugs { api: podium_api::planted_bugs::Bugs::only(*bug), ..none },
        )
    });
    let control = podium_controllers::planted_bugs::Bug::ALL.iter().map(|bug| {
        // The API rejects a second binding, so binding twice needs two bugs.
        let api = match bug {
            podium_controllers::planted_bugs::Bug::DoubleBind => {
                podium_api::planted_bugs::Bugs::only(podium_api::planted_bugs::Bug::BindOverwrites)
            }
            _ => none.api,
        };
        (snake_case(&format!("{bug:?}")), PlantedBugs { control: Some(*bug), api, ..none })
    });
    let forming = podium_bootstrap::planted_bugs::Bug::ALL
        .iter()
        .map(|bug| (snake_case(&format!("{bug:?}")), PlantedBugs { forming: Some(*bug), ..none }));
    let lead = podium_leader::planted_bugs::Bug::ALL
        .iter()
        .map(|bug| (snake_case(&format!("{bug:?}")), PlantedBugs { lead: Some(*bug), ..none }));
    let pod = podium_pod_lifecycle::planted_bugs::Bug::ALL
        .iter()
        .map(|bug| (snake_case(&format!("{bug:?}")), PlantedBugs { pod: Some(*bug), ..none }));
    store.chain(api).chain(control).chain(forming).chain(lead).chain(pod).collect()
}

/// `DoubleBind` as `double_bind`.
#[cfg(feature = "planted-bugs")]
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
