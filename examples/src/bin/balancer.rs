//! `balancer SERVICE ADDRESS...`: distributes requests over the instances of a service, round
//! robin. The last instance fails during the run.

use std::process::ExitCode;

use fated_examples::{
    discovery::{announce, prefix},
    etcd::{Client, Error},
    follow::follow,
    program,
    table::Table,
};

fn main() -> ExitCode {
    program::run(balance)
}

async fn balance(client: Client, arguments: Vec<String>) -> Result<(), Error> {
    let [service, addresses @ ..] = &arguments[..] else {
        return Ok(());
    };
    let mut instances = Vec::new();
    for address in addresses {
        let (client, service, address) = (client.clone(), service.clone(), address.clone());
        let instance = async move { announce(&client, &service, &address, 2).await };
        instances.push(program::spawn(instance));
    }
    let mut table = Table::default();
    follow(&client, &prefix(service), |news| {
        table.learn(news);
        // Waits until all instances are registered, and later until the failed one is removed.
        if table.addresses().len() != instances.len() {
            return None;
        }
        for request in 1..=4 {
            println!("request {request} goes to {}", table.pick()?);
        }
        if instances.len() < addresses.len() {
            return Some(());
        }
        instances.pop()?.abort();
        println!("{} dies", addresses.last()?);
        None
    })
    .await
}
