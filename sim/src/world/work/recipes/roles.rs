//! Contains the behaviour of each recipe process and the facts that it reports for the checks.

use std::{collections::BTreeMap, time::Duration};

use super::{
    config, discovery, election,
    etcd::{Client, Error, GetOptions, Instant, KeyValue, sleep},
    facts::Fact,
    follow::{News, follow},
    lease::{Lease, first},
    lock::Lock,
    notify::{self, Report, Reporter},
    queue::Queue,
    runtime::{report_fact, with},
    swap,
    table::Table,
};
use crate::plan::recipes::{RecipeRole, RecipeStep};

const NO_VERSION_IS_MISSED: &str = "who follows a configuration misses no version of it";
const LEADERS_DO_NOT_OVERLAP: &str = "leaders come one after the other";
const ITEM_IS_INTACT: &str = "an item of a queue is what was added";
const TABLE: &str = "a table has exactly the instances that there are";
const PROGRESS: &str = "a worker's reports go forward";

/// Runs the role of a process to its end.
pub async fn run_role(step: RecipeStep, process: String) {
    let client = Client;
    let done = match step.role {
        RecipeRole::Locker => hold(&client, step, &process, "locks").await,
        RecipeRole::Candidate => hold(&client, step, &process, "elections").await,
        RecipeRole::Monitor => monitor(&client, step).await,
        RecipeRole::Producer => produce(&client, step, &process).await,
        RecipeRole::Consumer => consume(&client, step).await,
        RecipeRole::Barrier => run_barrier(&client, step).await,
        RecipeRole::Publisher => publish(&client, step, &process).await,
        RecipeRole::Subscriber => subscribe(&client, step).await,
        RecipeRole::Instance => announce(&client, step, &process).await,
        RecipeRole::Finder => find(&client, step).await,
        RecipeRole::Balancer => balance(&client, step).await,
        RecipeRole::Worker => work(&client, step, &process).await,
        RecipeRole::Overseer => oversee(&client, step).await,
        RecipeRole::Claimant => claim(&client, step, &process).await,
    };
    if done.is_err() {
        report_fact(Fact::Count("recipe: ended with an error"));
    }
}

fn pause(step: RecipeStep) -> impl Future<Output = ()> {
    sleep(Duration::from_micros(step.pause_us))
}

/// Pauses the process before it sends its next request.
fn stall(step: RecipeStep) {
    with(|runtime| runtime.stall_nanos = step.stalls_ms * 1_000_000);
}

/// Acquires a lock or leadership and makes guarded writes.
async fn hold(client: &Client, step: RecipeStep, process: &str, kind: &str) -> Result<(), Error> {
    let resource = format!("{kind}/{}", step.name);
    let mut lease = Lease::grant(client, step.ttl).await?;
    let id = lease.id;
    let work = async {
        let lock = match step.role {
            RecipeRole::Candidate => {
                election::stand(client, &step.name.to_string(), process, id).await?
            }
            _ => Lock::join_queue(client, &resource, process, id).await?,
        };
        if !lock.wait().await? {
            report_fact(Fact::Count("recipe: lost its place in the line"));
            return Ok(());
        }
        report_fact(Fact::Acquire(resource.clone(), id));
        report_fact(Fact::Count(match step.role {
            RecipeRole::Candidate => "recipe: led",
            _ => "recipe: held a lock",
        }));
        for _ in 0..step.times {
            pause(step).await;
            report_fact(Fact::LeaseUse(id));
            // The value is the fencing token, so that the job can identify the writer.
            let token = lock.token.to_string();
            stall(step);
            if !lock.write(&format!("guarded/{resource}"), &token).await? {
                break;
            }
        }
        report_fact(Fact::Release(resource.clone(), id));
        lock.unlock().await
    };
    let done = lease.during(work).await;
    if done.is_none() {
        report_fact(Fact::Count("recipe: stopped with its lease"));
    }
    lease.end().await;
    done.unwrap_or(Ok(()))
}

async fn monitor(client: &Client, step: RecipeStep) -> Result<(), Error> {
    let mut last = 0;
    election::monitor(client, &step.name.to_string(), |leader| {
        let elected_at = leader.map_or(last, KeyValue::create_revision);
        if elected_at < last {
            let message = format!("{leader:?} behind the one of {last}");
            report_fact(Fact::Violation(LEADERS_DO_NOT_OVERLAP, message));
        }
        last = elected_at;
        report_fact(Fact::Count("recipe: saw who leads"));
        None
    })
    .await
}

async fn produce(client: &Client, step: RecipeStep, process: &str) -> Result<(), Error> {
    let queue = Queue::new(client, &step.name.to_string());
    let mut lease = Lease::grant(client, step.ttl).await?;
    let id = lease.id;
    let work = async {
        for number in 0..step.times {
            let item = format!("{process}.{number}");
            stall(step);
            queue.add(&item, process, id).await?;
            report_fact(Fact::Enqueue(format!("queues/{}/items/{item}", step.name)));
            pause(step).await;
        }
        Ok(())
    };
    lease.during(work).await.unwrap_or(Ok(()))
}

async fn consume(client: &Client, step: RecipeStep) -> Result<(), Error> {
    let name = step.name.to_string();
    let queue = Queue::new(client, &name);
    let mut lease = Lease::grant(client, step.ttl).await?;
    let id = lease.id;
    let work = async {
        loop {
            let began = with(|runtime| runtime.now);
            let item = queue.take(id).await?;
            let key = format!("queues/{name}/items/{}", item.id);
            report_fact(Fact::Dequeue(name.clone(), began));
            report_fact(Fact::Acquire(key.clone(), id));
            if !item.id.starts_with(&item.value) {
                let message = format!("{key} holds {}", item.value);
                report_fact(Fact::Violation(ITEM_IS_INTACT, message));
            }
            pause(step).await;
            report_fact(Fact::Release(key.clone(), id));
            report_fact(Fact::RemovalStart(key.clone()));
            stall(step);
            if queue.finish(&item).await? {
                report_fact(Fact::RemovalEnd(key));
                report_fact(Fact::Count("recipe: did an item"));
            }
        }
    };
    lease.during(work).await.unwrap_or(Ok(()))
}

async fn run_barrier(client: &Client, step: RecipeStep) -> Result<(), Error> {
    let name = step.name.to_string();
    let queue = Queue::new(client, &name);
    queue.hold().await?;
    report_fact(Fact::BarrierSet(name.clone()));
    pause(step).await;
    report_fact(Fact::BarrierReleaseStart(name.clone()));
    queue.release().await?;
    report_fact(Fact::BarrierReleaseEnd(name));
    report_fact(Fact::Count("recipe: lifted a barrier"));
    Ok(())
}

async fn publish(client: &Client, step: RecipeStep, process: &str) -> Result<(), Error> {
    for number in 0..step.times {
        let value = format!("{process}.{number}");
        config::publish(client, &format!("config/{}", step.name), &value).await?;
        pause(step).await;
    }
    Ok(())
}

/// Checks that each received version follows the previous one, unless versions were compacted.
async fn subscribe(client: &Client, step: RecipeStep) -> Result<(), Error> {
    let mut last = 0;
    config::subscribe(client, &format!("config/{}", step.name), |pair| {
        let forgotten = with(|runtime| std::mem::take(&mut runtime.forgotten));
        let version = pair.version();
        let follows = last == 0 || version == last + 1 || (forgotten && version >= last);
        if !follows {
            let message = format!("version {version} behind {last}: {pair:?}");
            report_fact(Fact::Violation(NO_VERSION_IS_MISSED, message));
        }
        last = version;
        report_fact(Fact::Count("recipe: heard of a configuration"));
        None
    })
    .await
}

async fn announce(client: &Client, step: RecipeStep, process: &str) -> Result<(), Error> {
    match discovery::announce(client, &step.name.to_string(), process, step.ttl).await? {}
}

async fn find(client: &Client, step: RecipeStep) -> Result<(), Error> {
    let service = step.name.to_string();
    for _ in 0..step.times {
        let began = with(|runtime| runtime.now);
        let found = discovery::find(client, &service).await?;
        let is_available = !found.is_empty();
        report_fact(Fact::Discovery(service.clone(), began, found));
        if is_available {
            report_fact(Fact::Count("recipe: found a service"));
        }
        pause(step).await;
    }
    Ok(())
}

/// Compares its table with the store contents at the same revision.
async fn balance(client: &Client, step: RecipeStep) -> Result<(), Error> {
    let prefix = discovery::prefix(&step.name.to_string());
    let deadline = Instant::now() + Duration::from_micros(step.pause_us);
    let mut table = Table::default();
    let mut at = 0;
    let before = follow(client, &prefix, |news| {
        if let News::Put(pair) | News::Gone(pair) = &news {
            // Process all changes of a revision before comparing.
            let is_next = pair.mod_revision() > at;
            at = pair.mod_revision();
            if is_next && Instant::now() >= deadline {
                return Some(at - 1);
            }
        }
        table.learn(news);
        None
    })
    .await?;
    let options = GetOptions::new().with_prefix().with_revision(before);
    // The revision may have been compacted.
    let Ok(then) = client.clone().get(prefix, Some(options)).await else {
        return Ok(());
    };
    // One round of requests uses each instance once.
    let count = table.addresses().len();
    let mut round: Vec<String> = Vec::new();
    for _ in 0..count {
        round.extend(table.pick().map(str::to_owned));
    }
    let then: Vec<String> = then.kvs().iter().map(discovery::address).collect();
    if round != then {
        let message = format!("{round:?} and not {then:?} at {before}");
        report_fact(Fact::Violation(TABLE, message));
    }
    report_fact(Fact::Count("recipe: compared a table"));
    Ok(())
}

async fn work(client: &Client, step: RecipeStep, process: &str) -> Result<(), Error> {
    let task = step.name.to_string();
    notify::await_task(client, &task).await?;
    let mut lease = Lease::grant(client, step.ttl).await?;
    let mut reporter = Reporter::new(client, &task, process, lease.id);
    let reports = async {
        for part in 1..=step.times {
            pause(step).await;
            stall(step);
            let percent = u32::try_from(part * 100 / step.times).expect("at most 100");
            if !reporter.report(percent).await? {
                report_fact(Fact::Count("recipe: a late report was refused"));
                return Ok(());
            }
        }
        report_fact(Fact::Count("recipe: did a task"));
        Ok(())
    };
    lease.during(reports).await.unwrap_or(Ok(()))
}

async fn oversee(client: &Client, step: RecipeStep) -> Result<(), Error> {
    let task = step.name.to_string();
    notify::announce(client, &task, "anything").await?;
    let mut progress: BTreeMap<String, u32> = BTreeMap::new();
    let overseen = notify::oversee(client, &task, |process, report| {
        let before = progress.get(process).copied().unwrap_or(0);
        match report {
            Report::At(percent) => {
                // After a new read, the same progress may be reported again.
                if percent < before {
                    let message = format!("{process}: {percent} behind {before}");
                    report_fact(Fact::Violation(PROGRESS, message));
                }
                progress.insert(process.to_owned(), percent);
                report_fact(Fact::Count("recipe: heard of progress"));
            }
            Report::Lost => {
                report_fact(Fact::WorkerLoss(format!("tasks/{task}/workers/{process}")));
                report_fact(Fact::Count("recipe: heard that a worker is lost"));
            }
        }
        None
    });
    // Stop after 30 s, when all workers have long received the task.
    first(overseen, async {
        sleep(Duration::from_secs(30)).await;
        Ok(())
    })
    .await
}

async fn claim(client: &Client, step: RecipeStep, process: &str) -> Result<(), Error> {
    for number in 0..step.times {
        let key = format!("cages/{}.{number}", step.name);
        let name = swap::claim(client, &key, process).await?;
        report_fact(Fact::Count(match name == process {
            true => "recipe: got its name into a key",
            false => "recipe: found another name in a key",
        }));
        report_fact(Fact::NameRead(key, name));
        pause(step).await;
    }
    Ok(())
}
