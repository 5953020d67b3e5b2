//! A program written against b98f832: the crate `ringkv`, with collections, transactions and scans.

use std::time::Duration;

use ringkv::{Client, Command, Config, Error, Expected, Swap, Transaction};

pub async fn main(endpoints: &str) -> Result<(), Error> {
    let client = Client::connect(Config::new(endpoints).timeout(Duration::from_secs(30))).await?;
    let version = client.put("user:1", "ada").await?;
    let Swap::Done { version } = client.compare_and_swap("user:1", Expected::Version(version), "bob").await?
    else {
        panic!("no other client writes");
    };
    let found = client.scan_prefix("user:").page_size(10).try_collect().await?;
    assert_eq!(found.iter().map(|item| &item.value.data[..]).collect::<Vec<_>>(), [b"bob"]);

    let length: i64 = client.execute(Command::new("RPUSH").arg("{user:1}jobs").args(["a", "b"])).await?;
    assert_eq!(length, 2);
    let take = |watched| {
        Transaction::new()
            .watch("user:1", watched)
            .command(Command::new("LRANGE").arg("{user:1}jobs").arg(0).arg(-1))
            .command(Command::new("DEL").arg("{user:1}jobs"))
    };
    assert_eq!(client.transaction::<(Vec<String>, i64)>(take(None)).await?, None);
    let taken: Option<(Vec<String>, i64)> = client.transaction(take(Some(version))).await?;
    assert_eq!(taken, Some((vec!["a".to_owned(), "b".to_owned()], 1)));

    let wrong_type = client.execute::<i64>(Command::new("LLEN").arg("user:1")).await;
    assert!(wrong_type.is_err());
    Ok(())
}
