//! The schema of what is wrong.

use serde_json::{Value, json};

use super::{METADATA, TIME, number, object, own, text};

/// By their short names.
pub(super) fn definitions() -> [(&'static str, Value); 2] {
    let trouble = object(
        "Trouble says what is wrong with an object, why, and what to do next. None is stored; a list has all that is not fine, the worst first.",
        &json!({
            "apiVersion": text("The version of this representation: podium.dev/v1."),
            "kind": text("The kind of this object: Trouble."),
            "metadata": {"$ref": METADATA, "description": "The name is the kind of the object in lower case, a dot, and its name. What is of the whole cluster is in kube-system."},
            "about": own("TroubleSubject", "The object."),
            "severity": text("Critical: something does not serve. Warning: somebody has to act. Waiting: it goes on by itself. Or Fine."),
            "reason": text("The cause in one word, which programs may rely on, such as ImageNotFound."),
            "cause": text("What is wrong, in one sentence."),
            "next": text("What to do."),
            "since": {"$ref": TIME, "description": "When it began."},
            "affected": number("int32", "How many pods or machines have it."),
        }),
    );
    let subject = object(
        "TroubleSubject is the object that a Trouble is about.",
        &json!({
            "kind": text("Its kind, such as Deployment."),
            "namespace": text("Its namespace; empty for what is of the whole cluster."),
            "name": text("Its name."),
        }),
    );
    [("Trouble", trouble), ("TroubleSubject", subject)]
}
