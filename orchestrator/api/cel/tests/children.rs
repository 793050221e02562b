//! Tests of real CEL worker processes and their resource limits.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, Either, join_all, select};
use podium_cel::expressions::{CelAuthorizer, CelEngine, Evaluation, EvaluationAborted};
use podium_cel::{Limits, Pool};
use serde_json::{Value, json};

#[path = "../../server/tests/support/cel.rs"]
#[allow(unreachable_pub, reason = "shared with other tests")]
mod cel;

const ENDLESS: &str =
    "[lists.range(9999)].all(l, l.all(a, l.all(b, l.all(c, l.all(d, a + b + c + d >= 0)))))";

fn evaluation(expression: &str) -> Evaluation {
    Evaluation { expressions: vec![expression.to_owned()], ..Evaluation::default() }
}

async fn value(pool: &Pool, expression: &str) -> Result<Value, EvaluationAborted> {
    Ok(pool.evaluate(&evaluation(expression)).await?.remove(0).expect("a value"))
}

async fn until(what: &str, is_so: impl Fn() -> bool) {
    let waiting = async {
        while !is_so() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), waiting).await.expect(what);
}

#[tokio::test]
async fn endless_expression_is_stopped_and_pool_recovers() {
    let pool =
        cel::pool(Limits { processor_time: Duration::from_millis(700), ..Limits::default() });
    let stopped = value(&pool, ENDLESS).await.expect_err("it never ends");
    assert!(stopped.0.contains("cost limit exceeded"), "{stopped}");
    assert_eq!(value(&pool, "1 + 1").await, Ok(json!(2)));
}

#[tokio::test]
async fn endless_expressions_do_not_block_other_requests() {
    let long = Duration::from_secs(600);
    let pool = cel::pool(Limits { processor_time: long, ..Limits::default() });
    let endless = join_all((0..20).map(|_| value(&pool, ENDLESS)));
    let honest = async {
        for number in 0..200 {
            assert_eq!(
                value(&pool, &format!("{} + 1", number % 4)).await,
                Ok(json!(number % 4 + 1))
            );
        }
    };
    assert!(matches!(select(endless, Box::pin(honest)).await, Either::Right(_)));
    assert_eq!(pool.idle_children().len(), 1, "one child has served them all");
}

#[tokio::test]
async fn expression_over_memory_limit_is_stopped_and_pool_recovers() {
    let pool = cel::pool(Limits { memory_bytes: 96 << 20, ..Limits::default() });
    let doubled =
        |times| format!("size(['0123456789abcdef']{}[0])", ".map(s, s + s)".repeat(times));
    let stopped = value(&pool, &doubled(24)).await.expect_err("256 MiB");
    assert!(stopped.0.contains("memory"), "{stopped}");
    let wordy = value(&pool, &doubled(19).replace("size", "")).await.expect_err("8 MiB");
    assert!(wordy.0.contains("too large"), "{wordy}");
    assert_eq!(value(&pool, &doubled(16)).await, Ok(json!(1 << 20)));
}

#[tokio::test]
async fn syntax_errors_are_reported_even_if_the_parser_crashes() {
    let pool = cel::pool(Limits::default());
    let deep = format!("{}1{}", "(".repeat(20_000), ")".repeat(20_000));
    for bad in ["1 +", "", "a.", "{1:", "'", "has(1)", "a b", "[1,,]", "ä", "a.all(1, 2)", &deep] {
        let expressions = ["1".to_owned(), bad.to_owned()];
        let faults = pool.check(&expressions, &["a"]).await.expect("an answer");
        assert_eq!(faults[0], None);
        assert!(faults[1].as_ref().is_some_and(|it| it.starts_with("compilation failed")), "{bad}");
    }
    assert_eq!(value(&pool, "1 + 1").await, Ok(json!(2)));
}

#[tokio::test]
async fn worker_is_unprivileged_and_cannot_open_files() {
    let pool = cel::pool(Limits::default());
    value(&pool, "1").await.expect("a value");
    let folder = format!("/proc/{}", pool.idle_children()[0]);
    let words = |path: String| {
        let text = std::fs::read_to_string(path).expect("it lives");
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    };
    let threads = std::fs::read_dir(format!("{folder}/task")).expect("it lives").flatten();
    let threads: Vec<_> =
        threads.map(|it| words(format!("{}/status", it.path().display()))).collect();
    assert!(threads.iter().all(|it| it.contains("CapEff: 0000000000000000")), "{threads:?}");
    assert!(threads.iter().all(|it| !it.contains("Uid: 0")), "{threads:?}");
    assert!(threads.iter().any(|it| it.contains("NoNewPrivs: 1")), "{threads:?}");
    let limits = words(format!("{folder}/limits"));
    assert!(limits.contains("open files 0 0") && limits.contains("processes 0 0"), "{limits}");
}

#[tokio::test]
async fn workers_start_on_demand_and_exit_when_idle() {
    let pool = cel::pool(Limits { idle: Duration::from_millis(200), ..Limits::default() });
    for _ in 0..2 {
        assert_eq!(pool.idle_children(), [0; 0]);
        value(&pool, "1").await.expect("a value");
        let folder = std::path::PathBuf::from(format!("/proc/{}", pool.idle_children()[0]));
        until("it ends, and is waited for", || !folder.exists()).await;
    }
}

#[tokio::test]
async fn schema_cache_never_reuses_rules_of_a_dropped_schema() {
    let pool = cel::pool(Limits::default());
    for most in 0..20 {
        let rule = json!({"rule": format!("self.n <= {most}"), "reason": "FieldValueForbidden"});
        let schema = Arc::new(json!({"x-kubernetes-validations": [rule]}));
        assert_eq!(pool.validate_rules(&schema, &json!({"n": most}), None).await, Ok(Vec::new()));
        let causes =
            pool.validate_rules(&schema, &json!({"n": most + 1}), None).await.expect("an answer");
        assert_eq!(
            causes[0].to_string(),
            format!("<nil>: Forbidden: failed rule: self.n <= {most}")
        );
        assert_eq!(causes[0].reason.as_str(), "FieldValueForbidden");
    }
}

#[tokio::test]
async fn authorizer_checks_are_resolved_up_to_a_limit() {
    struct Readers;
    impl CelAuthorizer for Readers {
        fn review<'a>(&'a self, spec: &'a Value) -> BoxFuture<'a, Value> {
            Box::pin(async { json!({"allowed": spec["resourceAttributes"]["verb"] == "get"}) })
        }
    }
    let pool = cel::pool(Limits::default());
    let may = |verbs: &str| {
        evaluation(&format!(
            "{verbs}.map(v, authorizer.group('').resource('pods').check(string(v)).allowed())"
        ))
    };
    let answer = pool.evaluate_with(&may("['get', 'delete']"), &Readers).await;
    assert_eq!(answer, Ok(vec![Ok(json!([true, false]))]));
    let stopped = pool.evaluate_with(&may("lists.range(99)"), &Readers).await.expect_err("many");
    assert!(stopped.0.contains("too many authorizer checks"), "{stopped}");
}
