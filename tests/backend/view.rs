//! Compares the view with a model, for both backends, and tests the memory backend with enough keys
//! to split its tables.

use fated_core::backend::View;

use super::*;

/// A step on a view. `Finish` completes the oldest commit in the queue, `Learn` reports it to the
/// view.
#[derive(Clone, Debug)]
enum ViewStep {
    Write(Write),
    Cut,
    Finish,
    Learn,
    Refresh,
    Read(Bucket, Bytes, Option<Bytes>, usize),
}

fn step() -> impl Strategy<Value = ViewStep> {
    let value = proptest::option::weighted(0.7, vec(any::<u8>(), 0..4).prop_map(Bytes::from));
    prop_oneof![
        12 => (bucket(), key(), value).prop_map(ViewStep::Write),
        2 => Just(ViewStep::Cut),
        2 => Just(ViewStep::Finish),
        2 => Just(ViewStep::Learn),
        1 => Just(ViewStep::Refresh),
        6 => (bucket(), key(), proptest::option::of(key()), 0..6_usize)
            .prop_map(|(bucket, from, to, limit)| ViewStep::Read(bucket, from, to, limit)),
    ]
}

fn run_view<B: Backend>(backend: B, steps: &[ViewStep]) {
    let mut view = View::new(backend.clone()).unwrap();
    let mut model = StoreModel::default();
    let mut submitted = std::collections::VecDeque::new();
    let mut unreported_commits = 0;
    for step in steps {
        match step.clone() {
            ViewStep::Write((bucket, key, value)) => {
                model.step(&[(bucket, key.clone(), value.clone())]);
                match value {
                    Some(value) => view.put(bucket, key, value),
                    None => view.delete(bucket, key),
                }
                view.advance(
                    EntryId::new(Term::new(1), LogIndex::new(model.index)),
                    model.index,
                );
            }
            ViewStep::Cut => submitted.extend(view.cut()),
            ViewStep::Finish => {
                if let Some(batch) = submitted.pop_front() {
                    backend.commit(&batch).unwrap();
                    unreported_commits += 1;
                }
            }
            ViewStep::Learn => {
                if unreported_commits > 0 {
                    unreported_commits -= 1;
                    view.committed().unwrap();
                }
            }
            ViewStep::Refresh => view.refresh().unwrap(),
            ViewStep::Read(bucket, from, to, limit) => {
                let mut expected = model.range(bucket, &from, to.as_deref());
                expected.truncate(limit + 1);
                assert_eq!(
                    visit_up_to(&view, bucket, &from, to.as_deref(), limit),
                    expected
                );
                let value = model.pairs.get(&(bucket, from.clone()));
                assert_eq!(view.get(bucket, &from).unwrap().as_ref(), value);
            }
        }
        assert_eq!(view.in_flight(), submitted.len() + unreported_commits);
    }
    for bucket in Bucket::ALL {
        let all = visit_up_to(&view, bucket, &[], None, usize::MAX);
        assert_eq!(all, model.range(bucket, &[], None));
    }
}

/// Reads up to `limit` keys, plus the one at which the visitor stops.
fn visit_up_to<B: Backend>(
    view: &View<B>,
    bucket: Bucket,
    from: &[u8],
    to: Option<&[u8]>,
    limit: usize,
) -> Vec<(Bytes, Bytes)> {
    let mut found = Vec::new();
    view.range(bucket, from, to, &mut |key, value| {
        assert!(found.len() <= limit, "visited after the break");
        found.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        if found.len() > limit {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    })
    .unwrap();
    found
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// Goal: the view shows every write immediately, whatever the state of its batch. Method:
    /// random writes, cuts and completions, with ranges that stop early.
    #[test]
    fn view_agrees(steps in vec(step(), 1..120)) {
        run_view(Memory::default(), &steps);
    }

    /// The same test with LMDB.
    #[test]
    fn view_agrees_on_lmdb(steps in vec(step(), 1..60)) {
        let dir = directory();
        run_view(Lmdb::open(dir.path()).unwrap(), &steps);
    }

    /// Goal: the forked tables of the memory backend keep many keys in order, and forks are
    /// independent. Method: writes enough keys to split leaves, in ascending and in random order.
    #[test]
    fn large_snapshots(seeds in vec(any::<u16>(), 1..2_000), ascending in any::<bool>()) {
        let memory = Memory::default();
        let mut model = StoreModel::default();
        for (at, part) in seeds.chunks(300).enumerate() {
            let before = (memory.contents(), model.clone());
            let writes: Vec<Write> = part
                .iter()
                .enumerate()
                .map(|(nth, seed)| {
                    let number = if ascending { (at * 300 + nth) as u16 } else { *seed };
                    let key = Bytes::copy_from_slice(&number.to_be_bytes());
                    (Bucket::Key, key, (seed % 5 > 0).then(|| Bytes::from(vec![1; nth % 7])))
                })
                .collect();
            memory.commit(&model.step(&writes)).unwrap();
            check(&before.0, &before.1);
            check(&memory.contents(), &model);
        }
        let pairs = model.pairs.iter();
        let bytes: usize = pairs.map(|((_, key), value)| key.len() + value.len()).sum();
        prop_assert_eq!(memory.contents().extent().unwrap().bytes, bytes as u64);
    }
}
