//! Events, and the Troubles that report diagnoses.

use crate::{Metadata, ObjectReference, Time};

views! {
    struct Event {
        r#type: String,
        reason: String,
        message: String,
        involved_object: ObjectReference,
        source: EventSource,
        reporting_component: String,
        first_timestamp: Time,
        last_timestamp: Time,
        event_time: Time,
        series: EventSeries,
    }

    struct EventSource {
        component: String,
    }

    struct EventSeries {
        last_observed_time: Time,
    }

    struct Trouble {
        metadata: Metadata,
        about: Subject,
        severity: String,
        reason: String,
        cause: String,
        next: String,
        also_affects: Vec<String>,
        acknowledged: bool,
        changes: Vec<String>,
        log: Option<Log>,
        related: Vec<Trouble>,
    }

    /// The object that a Trouble is about.
    struct Subject {
        kind: String,
        namespace: String,
        name: String,
    }

    struct Log {
        pod: String,
        container: String,
        previous: bool,
        /// Added by `podium why`. `None` if the log was not read.
        lines: Option<Vec<String>>,
    }
}

impl Trouble {
    /// Whether the object is only waiting, which does not count as a problem.
    pub fn is_waiting(&self) -> bool {
        self.severity == "Waiting"
    }
}
