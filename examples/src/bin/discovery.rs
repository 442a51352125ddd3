//! `discovery SERVICE ADDRESS...`: registers instances of a service. The last instance fails during
//! the run.

use std::{process::ExitCode, time::Duration};

use fated_examples::{
    discovery::{announce, find},
    etcd::{Client, Error, sleep},
    program,
};

fn main() -> ExitCode {
    program::run(discover)
}

async fn discover(client: Client, arguments: Vec<String>) -> Result<(), Error> {
    let [service, addresses @ ..] = &arguments[..] else {
        return Ok(());
    };
    let mut instances = Vec::new();
    for address in addresses {
        let (client, service, address) = (client.clone(), service.clone(), address.clone());
        let instance = async move { announce(&client, &service, &address, 2).await };
        instances.push(program::spawn(instance));
    }
    show(&client, service, addresses.len()).await?;
    if let (Some(last), Some(address)) = (instances.pop(), addresses.last()) {
        // Simulates a power failure: the instance is not deregistered, its lease expires.
        last.abort();
        println!("{address} dies");
        show(&client, service, addresses.len() - 1).await?;
    }
    Ok(())
}

/// Prints the list as soon as it has `count` addresses.
async fn show(client: &Client, service: &str, count: usize) -> Result<(), Error> {
    loop {
        let found = find(client, service).await?;
        if found.len() == count {
            println!("{service} is at {}", found.join(" and "));
            return Ok(());
        }
        sleep(Duration::from_millis(100)).await;
    }
}
