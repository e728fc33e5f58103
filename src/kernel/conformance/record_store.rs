//! The conformance suite for [`RecordStore`]. It uses the SQL that all dialects share, except for column types.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::error::{Error, Result};
use crate::ports::record_store::{Dialect, RecordStore, RecordTransaction, Row, Value};

/// How often each thread increments the counter.
const ADDITIONS: i64 = 100;

/// Checks the guarantees of every store. `new` must return an empty store on each call.
pub fn run(new: &dyn Fn() -> Arc<dyn RecordStore>) {
    values(&*new());
    parameters(&*new());
    native_parameters(&*new());
    rows_changed(&*new());
    commits_are_atomic(&*new());
    failed_transactions_leave_nothing(&*new());
    unique_keys(&*new());
    transactions_are_serializable(&*new());
    bad_statements(&*new());
    let store = new();
    migrate_concurrently(&[&*store, &*store]);
}

/// Checks the guarantees of a persistent store. `open` must reopen the same, initially empty store; the previous
/// instance is always dropped first.
pub fn run_durable(open: &dyn Fn() -> Arc<dyn RecordStore>) {
    let store = open();
    execute(&*store, &format!("CREATE TABLE kept (id INTEGER PRIMARY KEY, body {})", blob_type(&*store)), &[]);
    let blob = Value::Blob((0..=255).cycle().take(100_000).collect());
    execute(&*store, "INSERT INTO kept VALUES (?1, ?2)", &[int(1), blob.clone()]);
    let failed = store.transaction(&mut |transaction| {
        transaction.execute("DELETE FROM kept", &[])?;
        Err(Error::Stale)
    });
    assert_eq!(failed, Err(Error::Stale));
    drop(store);
    let store = open();
    assert_eq!(store.query("SELECT id, body FROM kept", &[]).unwrap(), [[int(1), blob]], "after the first reopening");
    execute(&*store, "UPDATE kept SET body = NULL", &[]);
    drop(store);
    assert_eq!(open().query("SELECT id, body FROM kept", &[]).unwrap(), [[int(1), Value::Null]]);
}

fn blob_type(store: &dyn RecordStore) -> &'static str {
    match store.dialect() {
        Dialect::Sqlite => "BLOB",
        Dialect::Postgres => "BYTEA",
    }
}

fn int(value: i64) -> Value {
    Value::Integer(value)
}

fn text(value: &str) -> Value {
    Value::Text(value.to_owned())
}

/// Runs one statement in its own transaction.
fn execute(store: &dyn RecordStore, sql: &str, params: &[Value]) -> u64 {
    let mut changed = 0;
    store
        .transaction(&mut |transaction| {
            changed = transaction.execute(sql, params)?;
            Ok(())
        })
        .unwrap_or_else(|error| panic!("{sql}: {error}"));
    changed
}

fn one(rows: Vec<Row>) -> Value {
    assert_eq!((rows.len(), rows[0].len()), (1, 1), "{rows:?} is not one value");
    rows[0][0].clone()
}

fn values(store: &dyn RecordStore) {
    let long = "ä\u{10ffff}".repeat(50_000);
    let kinds: [(&str, Vec<Value>); 4] = [
        ("BIGINT", [0, 1, -1, i64::MAX, i64::MIN].map(int).to_vec()),
        (
            "FLOAT8",
            [0.0, 1.0, -1.5, 0.1, 9_007_199_254_740_993.0, f64::MAX, f64::MIN_POSITIVE, 5e-324, f64::NEG_INFINITY]
                .map(Value::Real)
                .to_vec(),
        ),
        ("TEXT", ["", "a", "12", "1e3", "it's \"quoted\"", "NULL", &long].map(text).to_vec()),
        (
            blob_type(store),
            [vec![], vec![0], vec![0xff; 3], b"text".to_vec(), vec![7; 1 << 20]].map(Value::Blob).to_vec(),
        ),
    ];
    for (kind, mut values) in kinds {
        values.push(Value::Null);
        execute(store, &format!("CREATE TABLE of_{kind} (id INTEGER PRIMARY KEY, value {kind})"), &[]);
        for (id, value) in values.iter().enumerate() {
            let params = [int(id as i64), value.clone()];
            assert_eq!(execute(store, &format!("INSERT INTO of_{kind} (id, value) VALUES (?1, ?2)"), &params), 1);
        }
        let rows = store.query(&format!("SELECT value FROM of_{kind} ORDER BY id"), &[]).unwrap();
        let expected: Vec<Row> = values.into_iter().map(|value| vec![value]).collect();
        assert!(rows == expected, "a value of type {kind} did not round-trip");
    }
    // A store may reject these, but not change them.
    for (kind, value) in [("FLOAT8", Value::Real(f64::NAN)), ("TEXT", text("nul \0 within"))] {
        let kept = store.transaction(&mut |transaction| {
            let sql = format!("INSERT INTO of_{kind} (id, value) VALUES (?1, ?2)");
            transaction.execute(&sql, &[int(100), value.clone()]).map(|_| ())
        });
        let rows = store.query(&format!("SELECT value FROM of_{kind} WHERE id = ?1"), &[int(100)]).unwrap();
        match kept {
            // NaN is not equal to itself.
            Ok(()) => assert_eq!(format!("{:?}", one(rows)), format!("{value:?}")),
            Err(_) => assert_eq!(rows, Vec::<Row>::new()),
        }
    }
}

fn parameters(store: &dyn RecordStore) {
    execute(store, "CREATE TABLE p (a INTEGER, b TEXT, c INTEGER)", &[]);
    execute(store, "INSERT INTO p (a, b, c) VALUES (?2, ?1, ?2)", &[text("'); DROP TABLE p; --"), int(7)]);
    let all = store.query("SELECT a, b, c FROM p", &[]).unwrap();
    assert_eq!(all, [[int(7), text("'); DROP TABLE p; --"), int(7)]], "parameters are bound by number");
    let found = |a| store.query("SELECT b FROM p WHERE a = ?1 AND c = ?1", &[int(a)]).unwrap().len();
    assert_eq!((found(7), found(8)), (1, 0));
    for params in [&[][..], &[int(1), int(2)]] {
        let result = store.query("SELECT a FROM p WHERE a = ?1", params);
        assert!(result.is_err(), "{} parameters for one: {result:?}", params.len());
    }
    assert_eq!(store.query("SELECT a FROM p WHERE a IS NULL", &[]).unwrap(), Vec::<Row>::new());
}

/// The statements that a query builder writes for the store's dialect.
fn native_parameters(store: &dyn RecordStore) {
    let p = |number: usize| match store.dialect() {
        Dialect::Sqlite => "?".to_owned(),
        Dialect::Postgres => format!("${number}"),
    };
    execute(store, &format!("CREATE TABLE q (id BIGINT PRIMARY KEY, name TEXT, body {})", blob_type(store)), &[]);
    let maximum = || store.query("SELECT COUNT(*), MAX(id) FROM q", &[]).unwrap();
    assert_eq!(maximum(), [[int(0), Value::Null]]);
    let rows: Vec<_> = (0..2000).map(|n| format!("({}, {}, {})", p(3 * n + 1), p(3 * n + 2), p(3 * n + 3))).collect();
    let body = |id| if id % 2 == 0 { Value::Null } else { Value::Blob(vec![id as u8]) };
    let params: Vec<Value> = (0..2000).flat_map(|id| [int(id), text("?1 $1"), body(id)]).collect();
    let insert = format!("INSERT INTO q VALUES {} ON CONFLICT (id) DO NOTHING", rows.join(", "));
    assert_eq!([execute(store, &insert, &params), execute(store, &insert, &params)], [2000, 0]);
    assert_eq!(maximum(), [[int(2000), int(1999)]]);
    let upsert = format!("INSERT INTO q VALUES {} ON CONFLICT (id) DO UPDATE SET name = excluded.name", rows[0]);
    for name in [Value::Null, text("new")] {
        assert_eq!(execute(store, &upsert, &[int(1), name, Value::Null]), 1);
    }
    let select = format!("SELECT {}, '?1', name, body FROM q WHERE id > {} ORDER BY id LIMIT {}", p(1), p(2), p(3));
    let found = store.query(&select, &[int(7), int(0), int(2)]).unwrap();
    assert_eq!(found, [[int(7), text("?1"), text("new"), body(1)], [int(7), text("?1"), text("?1 $1"), body(2)]]);
}

/// Applies the same numbered changes to the schema from one thread per element of `stores`, and checks that each is
/// applied once. All elements must be connections to the same, empty store.
pub fn migrate_concurrently(stores: &[&dyn RecordStore]) {
    const VERSIONS: i64 = 5;
    let migrate = |transaction: &mut dyn RecordTransaction, version: i64| {
        transaction.execute("CREATE TABLE IF NOT EXISTS versions (version BIGINT PRIMARY KEY)", &[])?;
        if transaction.query("SELECT version FROM versions WHERE version = ?1", &[int(version)])?.is_empty() {
            transaction.execute(&format!("CREATE TABLE v{version} (id BIGINT)"), &[])?;
            transaction.execute(&format!("CREATE INDEX v{version}_id ON v{version} (id)"), &[])?;
            transaction.execute("INSERT INTO versions VALUES (?1)", &[int(version)])?;
        }
        Ok(())
    };
    let start = std::sync::Barrier::new(stores.len());
    std::thread::scope(|scope| {
        for store in stores {
            scope.spawn(|| {
                let connected = store.query("SELECT 1", &[]);
                start.wait();
                connected.unwrap();
                (0..VERSIONS).for_each(|version| retried(*store, &mut |transaction| migrate(transaction, version)));
            });
        }
    });
    assert_eq!(one(stores[0].query("SELECT COUNT(*) FROM versions", &[]).unwrap()), int(VERSIONS));
}

fn rows_changed(store: &dyn RecordStore) {
    execute(store, "CREATE TABLE n (id INTEGER PRIMARY KEY, v INTEGER)", &[]);
    store
        .transaction(&mut |transaction| {
            let insert = "INSERT INTO n VALUES (1, 0), (2, 0), (3, 5)";
            assert_eq!(transaction.execute(insert, &[])?, 3);
            assert_eq!(transaction.execute("CREATE TABLE other (id INTEGER)", &[])?, 0, "no row was changed");
            assert_eq!(transaction.execute("UPDATE n SET v = 9 WHERE v = ?1", &[int(0)])?, 2);
            assert_eq!(transaction.execute("UPDATE n SET v = 9 WHERE v = ?1", &[int(0)])?, 0);
            assert_eq!(transaction.execute("DELETE FROM n", &[])?, 3);
            Ok(())
        })
        .unwrap();
}

fn commits_are_atomic(store: &dyn RecordStore) {
    execute(store, "CREATE TABLE a (id INTEGER)", &[]);
    store
        .transaction(&mut |transaction| {
            for id in 0..10 {
                transaction.execute("INSERT INTO a VALUES (?1)", &[int(id)])?;
                assert_eq!(one(transaction.query("SELECT COUNT(*) FROM a", &[])?), int(id + 1), "it sees its own rows");
            }
            transaction.execute("CREATE TABLE made_within (id INTEGER)", &[])?;
            Ok(())
        })
        .unwrap();
    assert_eq!(one(store.query("SELECT COUNT(*) FROM a", &[]).unwrap()), int(10));
    assert_eq!(store.query("SELECT id FROM made_within", &[]).unwrap(), Vec::<Row>::new());
    // A concurrent reader sees all of a transaction or none of it.
    let finished = AtomicU64::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for _ in 0..50 {
                retried(store, &mut |transaction| {
                    transaction.execute("INSERT INTO a VALUES (1)", &[])?;
                    transaction.execute("INSERT INTO a VALUES (2)", &[])?;
                    Ok(())
                });
            }
            finished.store(1, Ordering::Release);
        });
        while finished.load(Ordering::Acquire) == 0 {
            match one(store.query("SELECT COUNT(*) FROM a", &[]).unwrap()) {
                Value::Integer(count) => assert_eq!(count % 2, 0, "half of a transaction was seen"),
                other => panic!("{other:?} is not a count"),
            }
        }
    });
    assert_eq!(one(store.query("SELECT COUNT(*) FROM a", &[]).unwrap()), int(110));
}

fn failed_transactions_leave_nothing(store: &dyn RecordStore) {
    execute(store, "CREATE TABLE f (id INTEGER PRIMARY KEY)", &[]);
    execute(store, "INSERT INTO f VALUES (1)", &[]);
    let given = Error::Unavailable("error from the closure".into());
    let failed = store.transaction(&mut |transaction| {
        transaction.execute("INSERT INTO f VALUES (2)", &[])?;
        transaction.execute("DELETE FROM f WHERE id = 1", &[])?;
        transaction.execute("CREATE TABLE never (id INTEGER)", &[])?;
        Err(given.clone())
    });
    assert_eq!(failed, Err(given));
    let unchanged = |after: &str| {
        assert_eq!(store.query("SELECT id FROM f", &[]).unwrap(), [[int(1)]], "after {after}");
        assert!(store.query("SELECT id FROM never", &[]).is_err(), "after {after}");
    };
    unchanged("an error");
    let failed = store.transaction(&mut |transaction| {
        transaction.execute("INSERT INTO f VALUES (3)", &[])?;
        transaction.execute("INSERT INTO nowhere VALUES (1)", &[])?;
        Ok(())
    });
    assert!(failed.is_err());
    unchanged("a bad statement");
    let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        store.transaction(&mut |transaction| {
            transaction.execute("INSERT INTO f VALUES (4)", &[])?;
            std::panic::resume_unwind(Box::new("panic in the closure"))
        })
    }));
    assert!(panicked.is_err());
    unchanged("a panic");
    execute(store, "INSERT INTO f VALUES (5)", &[]);
}

fn unique_keys(store: &dyn RecordStore) {
    execute(store, "CREATE TABLE u (id INTEGER PRIMARY KEY, name TEXT UNIQUE)", &[]);
    execute(store, "INSERT INTO u VALUES (1, 'a')", &[]);
    for sql in ["INSERT INTO u VALUES (1, 'b')", "INSERT INTO u VALUES (2, 'a')"] {
        let result = store.transaction(&mut |transaction| transaction.execute(sql, &[]).map(|_| ()));
        assert_eq!(result, Err(Error::Exists), "{sql}");
    }
    assert_eq!(store.query("SELECT id, name FROM u", &[]).unwrap(), [[int(1), text("a")]]);
}

/// Retries a transaction until it does not conflict.
fn retried(store: &dyn RecordStore, work: &mut dyn FnMut(&mut dyn RecordTransaction) -> Result<()>) {
    while let Err(error) = store.transaction(work) {
        assert_eq!(error, Error::Conflict, "only conflicts are retried");
        std::thread::yield_now();
    }
}

fn transactions_are_serializable(store: &dyn RecordStore) {
    execute(store, "CREATE TABLE counter (value INTEGER)", &[]);
    execute(store, "INSERT INTO counter VALUES (0)", &[]);
    add_concurrently(&[store, store]);
}

/// Increments the single row of the table `counter`, which must be 0, from one thread per element of `stores`. All
/// elements must be connections to the same store.
pub fn add_concurrently(stores: &[&dyn RecordStore]) {
    std::thread::scope(|scope| {
        for store in stores {
            scope.spawn(|| {
                for _ in 0..ADDITIONS {
                    retried(*store, &mut |transaction| {
                        let Value::Integer(value) = one(transaction.query("SELECT value FROM counter", &[])?) else {
                            panic!("the counter is not a number");
                        };
                        std::thread::yield_now();
                        transaction.execute("UPDATE counter SET value = ?1", &[int(value + 1)])?;
                        Ok(())
                    });
                }
            });
        }
    });
    let sum = one(stores[0].query("SELECT value FROM counter", &[]).unwrap());
    assert_eq!(sum, int(ADDITIONS * stores.len() as i64), "an increment was lost");
}

fn bad_statements(store: &dyn RecordStore) {
    execute(store, "CREATE TABLE b (id INTEGER)", &[]);
    let error_message = |error: Error, sql: &str| {
        let Error::Io(message) = error else { panic!("{sql}: {error:?} has no message that describes the problem") };
        message
    };
    for (sql, named) in [
        ("SELEC id FROM b", "SELEC"),
        ("SELECT id FROM nowhere", "nowhere"),
        ("SELECT missing FROM b", "missing"),
        ("SELECT id FROM b WHERE (", ""),
        ("SELECT 'open", ""),
        ("SELECT id FROM b \0 WHERE id = 1", ""),
        ("SELECT 1; SELECT 2", ""),
        ("", ""),
        ("-- only a comment", ""),
    ] {
        let message = error_message(store.query(sql, &[]).expect_err(sql), sql);
        assert!(message.contains(named), "{sql:?}: {message:?} does not name {named:?}");
        let mut run = |transaction: &mut dyn RecordTransaction| transaction.execute(sql, &[]).map(|_| ());
        error_message(store.transaction(&mut run).expect_err(sql), sql);
    }
    for sql in ["INSERT INTO b VALUES (1)", "DROP TABLE b", "CREATE TABLE c (id INTEGER)"] {
        error_message(store.query(sql, &[]).expect_err("a query that writes"), sql);
    }
    for sql in ["BEGIN", "COMMIT", "ROLLBACK", "/* it */ END", "SAVEPOINT s"] {
        let result = store.transaction(&mut |transaction| {
            transaction.execute("INSERT INTO b VALUES (1)", &[])?;
            transaction.execute(sql, &[]).map(|_| ())
        });
        error_message(result.expect_err(sql), sql);
        error_message(store.query(sql, &[]).expect_err(sql), sql);
    }
    assert_eq!(store.query("SELECT id FROM b", &[]).unwrap(), Vec::<Row>::new(), "rejected statements have no effect");
    execute(store, "INSERT INTO b VALUES (1)", &[]);
}
