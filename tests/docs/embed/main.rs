//! Runs a member inside this program and writes a key.

use fated::{Client, ClientOptions, Config, Server, pb::etcdserverpb::PutRequest};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (url, peer_url) = ("http://127.0.0.1:12379", "http://127.0.0.1:12380");
    let mut server = Server::start(&Config::new("data").client_url(url).peer_url(peer_url))?;
    server.wait_ready(std::time::Duration::from_secs(30))?;
    let client = Client::connect(&ClientOptions::new([url])).await?;
    let put = PutRequest { key: "greeting".into(), value: "hello".into(), ..Default::default() };
    println!("revision {}", client.call(put).await?.header.unwrap_or_default().revision);
    Ok(server.stop()?)
}
