//! The client library without a runtime:
//! `cargo run --release -p ringkv-net --features blocking --example blocking [ENDPOINTS]`.

use net::ClientConfig;
use net::blocking::Client;
use net::protocol::ReadConsistency;
use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    run(&std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7051".into()))
}

/// Uses the cluster at `endpoints`, which are separated by commas.
pub fn run(endpoints: &str) -> Result<(), Box<dyn Error>> {
    let client = Client::connect(ClientConfig::new(endpoints.split(',').map(str::to_owned).collect()))?;

    // Requests from several threads share the connections.
    std::thread::scope(|scope| {
        for thread in 0..4 {
            let client = &client;
            scope.spawn(move || {
                for at in 0..25 {
                    if let Err(error) = client.put(format!("key-{thread}-{at}"), "value") {
                        eprintln!("key-{thread}-{at}: {error}");
                    }
                }
            });
        }
    });

    // Scan every key of the cluster, page by page. Shard 0 is the cluster's own and holds no keys.
    let mut keys = 0;
    for shard in client.cluster_map().shards.iter().filter(|shard| shard.slots.is_some()) {
        let mut start = Some(Default::default());
        while let Some(from) = start {
            let page = client.scan(shard.id, from, None, 1000, ReadConsistency::Linearizable)?;
            keys += page.items.len();
            start = page.next;
        }
    }
    println!("{keys} keys");
    Ok(())
}
