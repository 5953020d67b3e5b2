use std::cell::Cell;
use std::collections::BTreeMap;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use resp::Value;

use super::*;
use crate::arguments::Stopped;
use crate::erased::Erased;
use crate::head::{self, Collection};
use crate::memory::Memory;
use crate::{Keyspace, Kind, table};

thread_local! {
    static CURRENT: Cell<Sizes> = const { Cell::new(SIZES) };
}

pub(super) fn sizes() -> Sizes {
    CURRENT.get()
}

/// Makes the pages of this thread so small that a few elements need several levels.
pub(crate) fn use_tiny_pages() {
    CURRENT.set(Sizes {
        leaf: 96,
        root_leaf: 48,
        cells: 5,
        hashed_cells: 8,
        root_cells: 2,
        patch: 40,
        change: 16,
        end: 40,
        element: 24,
        prefix: 10,
        separator: 10,
    });
}

/// Runs `work` as a command, which must succeed.
fn command<T>(memory: &mut Memory, work: impl FnOnce(&mut Context<'_>) -> Result<T, Halt>) -> T {
    let spec = table::lookup(b"exists").unwrap();
    let result =
        Erased::run(memory, |keyspace| work(&mut Context::new(keyspace, 0, &[], spec)).map_err(|_| Stopped));
    memory.commit();
    result.unwrap()
}

/// Changes the trees of a stream, which may be empty, and checks that they reach exactly the stored rows.
fn change(
    memory: &mut Memory,
    work: impl FnOnce(&mut Context<'_>, &mut [Tree], &mut Body) -> Result<(), Halt>,
) {
    command(memory, |context| {
        let mut stream = Collection::open_or_new(context, b"k", Kind::Stream)?;
        work(context, &mut stream.trees, &mut stream.body)?;
        stream.save(context, b"k")
    });
    let entry = memory.get(0, b"k").unwrap().unwrap();
    assert_eq!(head::verify(memory, &entry), Ok(memory.row_count() as u64));
}

fn below(seed: u64) -> impl FnMut(u64) -> u64 {
    let mut random = SplitMix64::seed_from_u64(seed);
    move |bound| random.next_u64() % bound
}

/// Returns the number of levels on the leftmost path that have a patch.
fn levels_with_patches(context: &mut Context<'_>, body: &mut Body, tree: &Tree) -> Result<usize, Halt> {
    let (mut page, mut levels) = (tree.root.clone(), 0);
    for _ in 0..tree.height {
        levels += usize::from(page.all().any(|cell| !Child::of(cell).patch.is_empty()));
        page = body.page(context, Child::of(page.cell(0)).row)?;
    }
    Ok(levels)
}

/// Returns text of varied length, often with a long common prefix.
fn text(number: u64) -> Bytes {
    format!("{}{number}", "x".repeat([0, 0, 3, 12, 30][number as usize % 5])).into()
}

#[test]
fn tree_by_rank_equals_a_vec() {
    use_tiny_pages();
    for seed in 0..8 {
        let (mut memory, mut model, mut below, mut height) = (Memory::new(), Vec::new(), below(seed), 0);
        for step in 0..900 {
            let len = model.len() as u64;
            let (rank, key) = ([0, len, len.max(1) - 1, below(len + 1)][below(4) as usize], text(below(999)));
            change(&mut memory, |context, trees, body| {
                let (tree, at) = (&mut trees[0], rank as usize);
                if below(10) < if step < 550 { 8 } else { 2 } {
                    tree.insert_at(context, body, rank, &key, b"")?;
                    model.insert(at, key);
                } else if rank < len && below(4) == 0 {
                    tree.replace_at(context, body, rank, &key, b"")?;
                    model[at] = key;
                } else {
                    let end = len.min(rank + if below(25) == 0 { below(80) } else { 1 });
                    tree.remove_range(context, body, rank..end)?;
                    model.drain(at..end as usize);
                }
                height = height.max(tree.height);
                let found = tree.range(context, body, 0..u64::MAX, true)?;
                assert!(found.iter().rev().map(|it| &it.key).eq(&model), "seed {seed}, step {step}");
                Ok(())
            });
        }
        assert!(height >= 2, "the tree only reached height {height}");
        change(&mut memory, |context, trees, body| trees[0].remove_range(context, body, 0..u64::MAX));
        assert_eq!(memory.row_count(), 0);
    }
}

#[test]
fn tree_by_key_equals_a_map() {
    use_tiny_pages();
    for (seed, shape) in (0..6).zip([Shape::Ordered, Shape::Hashed].into_iter().cycle()) {
        let (mut memory, mut model, mut below) = (Memory::new(), BTreeMap::new(), below(seed));
        for step in 0..900 {
            let (key, value) = (text(below(300)), text(below(300)));
            change(&mut memory, |context, trees, body| {
                let tree = &mut trees[0];
                tree.shape = shape;
                assert_eq!(tree.get(context, body, &key)?.as_ref(), model.get(&key));
                assert_eq!(tree.rank(context, body, &key)?, model.range(..key.clone()).count() as u64);
                if below(10) < if step < 500 { 8 } else { 1 } {
                    assert_eq!(tree.put(context, body, &key, &value)?, model.insert(key, value).is_none());
                } else {
                    let key = model.keys().next().filter(|_| below(4) == 0).cloned().unwrap_or(key);
                    assert_eq!(tree.remove(context, body, &key)?, model.remove(&key).is_some());
                }
                let found = tree.range(context, body, 0..u64::MAX, false)?;
                assert!(found.iter().map(|it| (&it.key, &it.value)).eq(&model), "seed {seed}, step {step}");
                Ok(())
            });
        }
    }
}

/// Short keys with few prefixes, so that most changes go into patches, and separators often tie or become stale.
#[test]
fn patches_and_changes_by_rank_equal_a_map() {
    use_tiny_pages();
    CURRENT.set(Sizes { leaf: 160, patch: 60, element: 44, ..sizes() });
    for (seed, shape) in (0..6).zip([Shape::Ordered, Shape::Hashed].into_iter().cycle()) {
        let (mut memory, mut model, mut below) = (Memory::new(), BTreeMap::new(), below(seed));
        let mut patched = 0;
        for step in 0..3000 {
            let key = Bytes::from(format!("{:b}", below(900)));
            let value = if seed > 3 && below(9) == 0 { text(4).repeat(2).into() } else { text(5 * below(9)) };
            change(&mut memory, |context, trees, body| {
                let (tree, existed) = (&mut trees[0], model.contains_key(&key));
                let exists = (seed <= 3 && below(2) == 0).then_some(existed);
                tree.shape = shape;
                assert_eq!(tree.get(context, body, &key)?.as_ref(), model.get(&key));
                assert_eq!(tree.rank(context, body, &key)?, model.range(..key.clone()).count() as u64);
                if below(10) < [8, 3, 7, 0][step / 750] {
                    assert_eq!(tree.change(context, body, &key, Some(&value), exists)?, existed);
                    model.insert(key, value);
                } else if below(12) == 0 {
                    let start = [0, below(tree.len() + 1)][below(2) as usize];
                    tree.remove_range(context, body, start..start + 3)?;
                    let gone: Vec<_> = model.keys().skip(start as usize).take(3).cloned().collect();
                    gone.iter().for_each(|key| _ = model.remove(key));
                } else {
                    assert_eq!(tree.change(context, body, &key, None, exists)?, model.remove(&key).is_some());
                }
                patched += usize::from(levels_with_patches(context, body, tree)? > 1);
                let found = tree.range(context, body, 0..u64::MAX, false)?;
                assert!(found.iter().map(|it| (&it.key, &it.value)).eq(&model), "seed {seed}, step {step}");
                Ok(())
            });
        }
        assert!(patched > 100, "seed {seed} had patches on several levels only {patched} times");
    }
}

/// Patched keys share the prefix of long ones, cells differ much in size, and a command makes many changes.
#[test]
fn commands_with_many_changes_of_long_keys_equal_a_map() {
    use_tiny_pages();
    CURRENT.set(Sizes { leaf: 160, patch: 70, change: 35, element: 70, prefix: 9, separator: 9, ..sizes() });
    for (seed, shape) in (14..20).zip([Shape::Ordered, Shape::Hashed].into_iter().cycle()) {
        let (mut memory, mut model, mut below) = (Memory::new(), BTreeMap::new(), below(seed));
        for step in 0..1500 {
            let prefix = format!("{:06}", below(40) * 20_000);
            change(&mut memory, |context, trees, body| {
                let tree = &mut trees[0];
                tree.shape = shape;
                for _ in 0..1 + below(8) {
                    let tail = "x".repeat([0, 1, 5, 59, 61, 80][below(6) as usize]);
                    let key = Bytes::from(format!("{prefix}{}{tail}", below(2)));
                    let value = Bytes::from("v".repeat([0, 0, 0, 1, 9, 80][below(6) as usize]));
                    if below(10) < [8, 3][step / 250 % 2] {
                        assert_eq!(
                            tree.put(context, body, &key, &value)?,
                            model.insert(key, value).is_none()
                        );
                    } else {
                        assert_eq!(tree.remove(context, body, &key)?, model.remove(&key).is_some());
                    }
                }
                let found = tree.range(context, body, 0..u64::MAX, false)?;
                assert!(found.iter().map(|it| (&it.key, &it.value)).eq(&model), "seed {seed}, step {step}");
                Ok(())
            });
        }
    }
}

/// Runs of keys that mostly ascend. Some keys and values are too long for a patch, or have a row.
#[test]
fn batches_equal_a_map() {
    use_tiny_pages();
    for (seed, shape) in (0..12).zip([Shape::Ordered, Shape::Hashed].into_iter().cycle()) {
        CURRENT.set(Sizes { leaf: 64, cells: 3 + seed as usize % 5, patch: 60 << (seed % 3), ..sizes() });
        let (mut memory, mut model, mut below) = (Memory::new(), BTreeMap::new(), below(seed));
        for step in 0..150 {
            let (first, length) = if step % 50 == 49 { (0, 600) } else { (below(400), below(200)) };
            let removals = if first == 0 { 10 } else { [0, 0, 3, 10][below(4) as usize] };
            change(&mut memory, |context, trees, body| {
                trees[0].shape = shape;
                let mut batch = Batch::new(&mut trees[0]);
                for number in (first..first + length).chain([first, first]) {
                    let is_long = seed % 4 < 2 && number % 67 == 0;
                    let key = Bytes::from(format!("{number:03}{}", if is_long { "-is-longer" } else { "" }));
                    let value = if below(60) == 0 { text(4) } else { step.to_string().into() };
                    let value = (below(10) >= removals).then_some(value);
                    let former = match &value {
                        Some(value) => model.insert(key.clone(), value.clone()),
                        None => model.remove(&key),
                    };
                    if value.is_some() || former.is_some() {
                        batch.change(context, body, &key, value.as_deref(), former.map(|it| it.len()))?;
                    }
                }
                batch.flush(context, body)?;
                let found = trees[0].range(context, body, 0..u64::MAX, false)?;
                assert!(found.iter().map(|it| (&it.key, &it.value)).eq(&model), "seed {seed}, step {step}");
                Ok(())
            });
        }
        assert_eq!(memory.row_count(), 0, "seed {seed}");
    }
}

/// Patches above hide whole subtrees, while changes by rank and long keys move the separators beside them.
#[test]
fn runs_of_removals_and_insertions_equal_a_map() {
    use_tiny_pages();
    for seed in 0..24 {
        CURRENT.set(Sizes { leaf: 64, cells: 3 + seed as usize % 6, patch: 60 << (seed % 4), ..sizes() });
        let (mut memory, mut model, mut below) = (Memory::new(), BTreeMap::new(), below(seed));
        for step in 0..400 {
            let (first, removes) = (below(400), below(10) < [3, 7][step / 100 % 2]);
            change(&mut memory, |context, trees, body| {
                let tree = &mut trees[0];
                for number in first..first + below(50) {
                    let key = Bytes::from(format!(
                        "{number:03}{}",
                        if number % 37 == 0 { "-is-longer" } else { "" }
                    ));
                    let value = Bytes::from(if below(40) == 0 {
                        "too long for a patch".into()
                    } else {
                        step.to_string()
                    });
                    if removes {
                        assert_eq!(tree.remove(context, body, &key)?, model.remove(&key).is_some());
                    } else {
                        assert_eq!(
                            tree.put(context, body, &key, &value)?,
                            model.insert(key, value).is_none()
                        );
                    }
                }
                for (rank, (key, value)) in model.iter().enumerate() {
                    assert_eq!(tree.search(context, body, key)?, Ok(rank as u64), "seed {seed}, step {step}");
                    assert_eq!(
                        tree.get(context, body, key)?.as_ref(),
                        Some(value),
                        "seed {seed}, step {step}"
                    );
                }
                assert_eq!(tree.len(), model.len() as u64);
                Ok(())
            });
        }
        change(&mut memory, |context, trees, body| {
            model.keys().try_for_each(|key| trees[0].remove(context, body, key).map(drop))
        });
        assert_eq!(memory.row_count(), 0, "seed {seed}");
    }
}

#[test]
fn one_command_adds_and_moves_a_long_member_beside_a_patched_one() {
    let mut memory = Memory::new();
    memory.line(&format!("ZADD z{}", (1..=20_000).map(|it| format!(" {it} m{it}")).collect::<String>()));
    let (long, short) = ("a".repeat(1100), "a".repeat(129) + "b");
    assert_eq!(memory.line(&format!("ZADD z 5000.5 {long} 5000.5 {short} 7 {long}")), Value::Integer(2));
    assert_eq!(memory.line(&format!("ZRANK z {long}")), Value::Integer(6));
    assert_eq!(memory.line(&format!("ZRANK z {short}")), Value::Integer(5001));
}

/// If the first keys fill a leaf, each later one comes after all of that leaf, but not at the end of the tree.
#[test]
fn descending_keys_keep_a_tree_low() {
    for first in 40..60 {
        let mut memory = Memory::new();
        for number in (0..first).chain((97_000..100_000).rev()) {
            command(&mut memory, |context| {
                let mut stream = Collection::open_or_new(context, b"k", Kind::Stream)?;
                stream.trees[0].put(context, &mut stream.body, format!("{number:079}").as_bytes(), b"")?;
                assert!(stream.trees[0].height <= 3, "{first} keys, then down to {number}");
                stream.save(context, b"k")
            });
        }
    }
}

#[test]
fn most_changes_of_a_large_sorted_set_rewrite_no_leaf() {
    let (mut memory, mut below) = (Memory::new(), below(1));
    let members: String = (0..30_000).map(|number| format!(" {number} m{number}")).collect();
    memory.line(&format!("ZADD z{members}"));
    let mut written = std::collections::BTreeSet::new();
    for _ in 0..200 {
        let former = memory.rows.clone();
        memory.line(&format!("ZADD z {} m{}", below(30_000), below(30_000)));
        written.extend(
            memory.rows.iter().filter(|(key, row)| former.get(key) != Some(row)).map(|(key, _)| *key),
        );
    }
    // The commands have made 600 changes, in most of the leaves.
    assert!(written.len() < 60 && memory.row_count() > 300, "{} of {}", written.len(), memory.row_count());
}

#[test]
fn clearing_nested_trees_leaves_no_row() {
    use_tiny_pages();
    let mut memory = Memory::new();
    for group in 0..10 {
        change(&mut memory, |context, trees, body| {
            let mut inner = Tree::new(Shape::Ordered);
            (0..40).try_for_each(|number| inner.put(context, body, &text(number), &text(group)).map(drop))?;
            let bundle = Bundle { trees: vec![inner], extra: text(group) };
            trees[1].put(context, body, &text(group), &bundle.encode()).map(drop)
        });
    }
    assert!(memory.row_count() > 100);
    change(&mut memory, |context, trees, body| trees[1].clear(context, body));
    assert_eq!(memory.row_count(), 0);
}

#[test]
fn most_pushes_and_pops_write_only_the_head() {
    let mut memory = Memory::new();
    memory.line(&format!("RPUSH queue{}", " 0123456789".repeat(5000)));
    let mut writes = 0;
    for line in ["LPUSH queue 0123456789", "RPOP queue"].repeat(500) {
        let former = memory.rows.clone();
        memory.line(line);
        writes += usize::from(memory.rows != former);
    }
    assert!((1..30).contains(&writes), "{writes} of 1,000 commands wrote rows");
}

#[test]
fn damaged_bytes_give_errors_and_no_panic() {
    use_tiny_pages();
    let mut whole = Memory::new();
    for number in 0..60 {
        for name in ["RPUSH", "SADD"] {
            whole.run(0, &[name.into(), Bytes::from(&name[..1]), text(number)]);
        }
    }
    // These stay in patches.
    whole.line("SADD S q r s t u v w x y z");
    let lines = "LRANGE R 0 -1,LPOP R,RPOP R,LPUSH R a,LINSERT R AFTER 5 b,LSET R 30 c,LREM R 0 6,LTRIM R 9 -9,\
                 COPY R T,SADD S a b c,SREM S 0 1 5,SPOP S 9,SSCAN S 77,SMEMBERS S,COPY S U";
    let (mut below, mut noticed) = (below(3), 0);
    for _ in 0..1500 {
        let mut memory = whole.clone();
        let key = [b"R", b"S"][below(2) as usize];
        let mut entry = memory.get(0, key).unwrap().unwrap();
        let row = memory.rows.values_mut().nth(below(2 * whole.row_count() as u64) as usize);
        let data = row.unwrap_or(&mut entry.data);
        let (mut bytes, at) = (data.to_vec(), below(data.len() as u64) as usize);
        bytes[at] ^= 1 << below(8);
        *data = bytes.into();
        memory.put(0, key, entry).unwrap();
        let is_noticed =
            |line: &&str| matches!(memory.line(line), Value::Error(text) if text.contains("damaged"));
        noticed += lines.split(',').filter(is_noticed).count();
    }
    assert!(noticed > 500, "only {noticed} commands noticed damage");
}

/// Replicas of different versions must build the same rows. Once a level is released, another result needs a new level.
#[test]
fn layout_is_that_of_the_feature_level() {
    let (mut memory, mut random) = (Memory::new(), SplitMix64::seed_from_u64(6));
    for step in 1..=60_000 {
        let (member, number) = (random.next_u64() % 20_000, random.next_u64() % 1_000_000);
        let member = format!("m{member:0width$}", width = if member % 500 == 0 { 1_500 } else { 20 });
        let lines = match step < 30_000 || step % 4 == 0 {
            true => format!(
                "HSET h {member} {number};SADD s {member};ZADD z {number} {member};LPUSH l {member};XADD x {step} f {member}"
            ),
            false => {
                format!("HDEL h {member};SREM s {member};ZREM z {member};RPOP l;XDEL x {}", number % step + 1)
            }
        };
        for line in lines.split(';') {
            assert!(!matches!(memory.line(line), Value::Error(_)), "{line}");
        }
    }
    let mut stored = Vec::new();
    for key in [b"h", b"s", b"z", b"l", b"x"] {
        stored.extend_from_slice(&memory.get(0, key).unwrap().unwrap().data);
    }
    for ((_, row), bytes) in &memory.rows {
        stored.extend(row.to_le_bytes().iter().chain(bytes));
    }
    assert_eq!((memory.rows.len(), hash(&stored)), (1405, 239_662_863_561_385_802));
}
