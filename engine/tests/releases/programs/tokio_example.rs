//! The example `tokio` of the client library, as it was released.

use net::ClientConfig;
use net::client::ClientError;
use net::tokio::Client;
use std::error::Error;

pub async fn main(endpoints: &str) -> Result<(), Box<dyn Error>> {
    let client =
        Client::connect(ClientConfig::new(endpoints.split(',').map(str::to_owned).collect())).await?;

    // The handle is Send + Sync: clone it into any task. Requests of all tasks are pipelined together.
    let tasks: Vec<_> = (0..100)
        .map(|at| {
            let client = client.clone();
            tokio::spawn(async move { client.put(format!("key-{at}"), at.to_string()).await })
        })
        .collect();
    for task in tasks {
        match task.await? {
            Ok(_version) => {}
            // The only error after which a write may have taken effect.
            Err(ClientError::Indeterminate { cause }) => println!("perhaps written: {cause}"),
            Err(error) => return Err(error.into()),
        }
    }
    let value = client.get("key-42").await?;
    println!("key-42 = {:?}", value.map(|value| value.data));
    Ok(())
}
