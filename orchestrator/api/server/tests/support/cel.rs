//! Real CEL evaluators for tests. Each child process is the test binary, running only the test below.

use std::sync::LazyLock;
use std::time::Duration;

use podium_cel::expressions::{CelEngine as _, Evaluation};
use podium_cel::{Limits, Pool};
use tokio::runtime::{Handle, Runtime};

/// Marker argument for child processes. The test harness treats it as a filter that matches nothing.
const AS_CHILD: &str = "--as-a-child--";

pub fn pool(limits: Limits) -> Pool {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().expect("a runtime"));
    // Pipeline-only tests have no Tokio runtime, but waiting for child processes needs one.
    if Handle::try_current().is_err() {
        std::mem::forget(RUNTIME.enter());
    }
    let (_, module) = module_path!().split_once("::").expect("a module of a test");
    let test = format!("{module}::expressions_are_run_by_a_child_of_this_program");
    // On a busy machine, a child may wait long for CPU time.
    let limits = Limits { timeout: Duration::from_secs(600), ..limits };
    Pool::new(&["--exact", "--", &test, AS_CHILD], limits)
}

#[test]
fn expressions_are_run_by_a_child_of_this_program() {
    if std::env::args().any(|argument| argument == AS_CHILD) {
        let _ = podium_cel::serve();
        return;
    }
    let evaluation = Evaluation { expressions: vec!["6 * 7".to_owned()], ..Evaluation::default() };
    let values = futures::executor::block_on(pool(Limits::default()).evaluate(&evaluation));
    assert_eq!(values, Ok(vec![Ok(42.into())]));
}
