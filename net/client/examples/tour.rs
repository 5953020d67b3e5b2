//! The main calls of the client: `cargo run -p ringkv --example tour [ENDPOINTS]`.

use ringkv::{Client, Command, Error, Expected, Swap, Transaction};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7051".to_owned());
    let client = Client::connect(endpoints).await?;

    let version = client.put("tour:greeting", "hello").await?;
    match client.compare_and_swap("tour:greeting", Expected::Version(version), "hello again").await? {
        Swap::Done { version } => println!("swapped, now at version {version}"),
        Swap::Mismatch { current } => println!("another client was faster: {current:?}"),
    }

    let visits: i64 = client.execute(Command::new("INCRBY").arg("tour:visits").arg(1)).await?;
    println!("visit number {visits}");

    // The hash tag puts both keys into one shard, which makes the transaction faster.
    let transfer = Transaction::new()
        .command(Command::new("DECRBY").arg("tour:{ada}:checking").arg(10))
        .command(Command::new("INCRBY").arg("tour:{ada}:savings").arg(10));
    let balances: Option<(i64, i64)> = client.transaction(transfer).await?;
    println!("balances: {balances:?}");

    let mut scan = client.scan_prefix("tour:");
    while let Some(item) = scan.try_next().await? {
        println!("{:?} = {:?}", item.key, item.value.data);
    }
    Ok(())
}
