//! Checks that a history of transactions is strictly serializable, as Elle does (Kingsbury and Alvaro, 2020).
//!
//! Transactions append unique values to lists, and read whole lists. Lists start empty and never shrink, so the
//! longest read of a key gives the order of its appends. That order tells which transaction must precede which:
//!
//! ```text
//!   write-write   the first appended a value, and the second the next one
//!   write-read    the first appended the last value that the second read
//!   read-write    the first read a list, and the second appended a later value
//!   real time     the first was answered before the second began
//!   connection    one connection sent the first before the second
//! ```
//!
//! The history is strictly serializable if these dependencies form no cycle. A check takes O(n log n) time for n values.

use std::collections::{BTreeMap, VecDeque};

/// One step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Access {
    /// Appends a value that no other access appends to this key.
    Append { key: u32, value: u64 },
    /// Reads a whole list. Ignored unless the transaction is [`Ending::Committed`].
    Read { key: u32, list: Vec<u64> },
}

/// What the client knows about the outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The transaction took effect, and was answered at this time.
    Committed(u64),
    /// The transaction had no effect.
    Failed,
    /// The transaction may take effect at any time after it began.
    Unknown,
}

/// A transaction, or a single command, as its client saw it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// Time at which the client sent it.
    pub begun: u64,
    pub ending: Ending,
    /// The steps, in their order.
    pub accesses: Vec<Access>,
}

/// Checks a history in any order. The error describes one anomaly; `T7` in it is `history[7]`.
pub fn check(history: &[Transaction]) -> Result<(), String> {
    check_in_order(history, &[])
}

/// Like [`check`], with pairs of transactions that one connection has sent in this order.
pub fn check_in_order(history: &[Transaction], pairs: &[(usize, usize)]) -> Result<(), String> {
    let mut lists = gather(history)?;
    for (key, list) in &mut lists {
        list.place(*key, history)?;
    }
    for number in 0..history.len() {
        check_internal(number, history, &lists)?;
    }
    let mut graph = Graph { history, edges: vec![Vec::new(); history.len()] };
    for (key, list) in &lists {
        list.check_kept(*key, history)?;
        graph.add_list(*key, list);
    }
    graph.add_real_time();
    pairs.iter().for_each(|(first, second)| graph.add(*first, *second, Dependency::Connection));
    graph.node_on_cycle().map_or(Ok(()), |node| Err(graph.describe_cycle(node)))
}

/// The accesses of one key. Transactions are named by their index in the history.
#[derive(Default)]
struct List<'a> {
    /// The transaction that appends each value.
    writers: BTreeMap<u64, usize>,
    /// The transaction and the result of each read.
    reads: Vec<(usize, &'a [u64])>,
    /// The longest read.
    order: &'a [u64],
    /// The position of each value in `order`.
    positions: BTreeMap<u64, usize>,
}

fn gather(history: &[Transaction]) -> Result<BTreeMap<u32, List<'_>>, String> {
    let mut lists = BTreeMap::<u32, List<'_>>::new();
    for (number, transaction) in history.iter().enumerate() {
        for access in &transaction.accesses {
            match access {
                Access::Append { key, value } => {
                    if let Some(other) = lists.entry(*key).or_default().writers.insert(*value, number) {
                        return Err(format!("invalid history: T{other} and T{number} both append {value}"));
                    }
                }
                Access::Read { key, list } if matches!(transaction.ending, Ending::Committed(_)) => {
                    lists.entry(*key).or_default().reads.push((number, list));
                }
                Access::Read { .. } => {}
            }
        }
    }
    Ok(lists)
}

impl List<'_> {
    /// Finds the order of the values, and checks that all reads agree with it.
    fn place(&mut self, key: u32, history: &[Transaction]) -> Result<(), String> {
        let Some(&(longest, order)) = self.reads.iter().max_by_key(|(_, read)| read.len()) else {
            return Ok(());
        };
        self.order = order;
        let fail = |kind: &str, what: String| {
            Err(format!("{kind} in key {key}: {what}\n  {}", describe(history, longest)))
        };
        if let Some((other, _)) = self.reads.iter().find(|(_, read)| !order.starts_with(read)) {
            return fail("no prefix", format!("two reads disagree\n  {}", describe(history, *other)));
        }
        for (position, value) in order.iter().enumerate() {
            if self.positions.insert(*value, position).is_some() {
                return fail("duplicate", format!("{value} is there twice"));
            }
            let Some(&writer) = self.writers.get(value) else {
                return fail("unknown value", format!("no transaction appends {value}"));
            };
            if history[writer].ending == Ending::Failed {
                return fail(
                    "value of a failed transaction",
                    format!("{value}\n  {}", describe(history, writer)),
                );
            }
        }
        Ok(())
    }

    /// Returns the values that no read has seen, with their transactions.
    fn unseen(&self) -> impl Iterator<Item = (u64, usize)> {
        let all = self.writers.iter().map(|(value, writer)| (*value, *writer));
        all.filter(|(value, _)| !self.positions.contains_key(value))
    }

    /// Checks that each append that was answered before the last read began is in some read.
    fn check_kept(&self, key: u32, history: &[Transaction]) -> Result<(), String> {
        let readers = self.reads.iter().map(|(reader, _)| *reader);
        let Some(last) = readers.max_by_key(|reader| history[*reader].begun) else { return Ok(()) };
        let is_due = |writer: usize| matches!(history[writer].ending, Ending::Committed(at) if at < history[last].begun);
        self.unseen().find(|(_, writer)| is_due(*writer)).map_or(Ok(()), |(value, writer)| {
            let (writer, reader) = (describe(history, writer), describe(history, last));
            Err(format!("lost append in key {key}: no read has {value}\n  {writer}\n  {reader}"))
        })
    }
}

/// Checks that the accesses of one transaction to a key follow each other directly.
fn check_internal(
    number: usize,
    history: &[Transaction],
    lists: &BTreeMap<u32, List<'_>>,
) -> Result<(), String> {
    // The length of each list after the last access, or `None` after an append that no read has seen.
    let mut lengths = BTreeMap::<u32, Option<usize>>::new();
    for access in &history[number].accesses {
        let (key, before, after) = match access {
            Access::Append { key, value } => {
                let position = lists[key].positions.get(value).copied();
                (key, position, position.map(|position| position + 1))
            }
            Access::Read { key, list } if matches!(history[number].ending, Ending::Committed(_)) => {
                (key, Some(list.len()), Some(list.len()))
            }
            Access::Read { .. } => continue,
        };
        let Some(expected) = lengths.insert(*key, after) else { continue };
        // A value of another transaction between a read and an append is left to the search for cycles.
        let is_read = matches!(access, Access::Read { .. });
        let is_consistent = match (expected, before) {
            (Some(expected), Some(before)) => before == expected || (before > expected && !is_read),
            (None, Some(_)) => false,
            (_, None) => true,
        };
        if !is_consistent {
            let transaction = describe(history, number);
            return Err(format!(
                "internal inconsistency in key {key}: {:?}\n  {transaction}",
                lists[key].order
            ));
        }
    }
    Ok(())
}

fn describe(history: &[Transaction], number: usize) -> String {
    let Transaction { begun, ending, accesses } = &history[number];
    format!("T{number}: begun at {begun}, {ending:?}, {accesses:?}")
}

/// The reason why one transaction precedes another, with the key.
#[derive(Clone, Copy)]
enum Dependency {
    WriteWrite(u32),
    WriteRead(u32),
    ReadWrite(u32),
    RealTime,
    Connection,
}

/// The dependencies. The first nodes are the transactions. The others are junctions, through which m nodes precede
/// n nodes with m + n edges.
struct Graph<'a> {
    history: &'a [Transaction],
    /// The successors of each node.
    edges: Vec<Vec<(usize, Dependency)>>,
}

impl Graph<'_> {
    fn add_junction(&mut self) -> usize {
        self.edges.push(Vec::new());
        self.edges.len() - 1
    }

    fn add(&mut self, from: usize, to: usize, dependency: Dependency) {
        if from != to {
            self.edges[from].push((to, dependency));
        }
    }

    fn add_list(&mut self, key: u32, list: &List<'_>) {
        let writers: Vec<usize> = list.order.iter().map(|value| list.writers[value]).collect();
        writers.windows(2).for_each(|pair| self.add(pair[0], pair[1], Dependency::WriteWrite(key)));
        // Unseen appends follow the longest reads. One that had no effect gets no successor, so it closes no cycle.
        let mut unseen: Vec<usize> = list.unseen().map(|(_, writer)| writer).collect();
        unseen.sort_unstable();
        // A transaction that does both would follow itself through a junction, so it takes the junction's place.
        let both = list
            .reads
            .iter()
            .find(|(reader, read)| read.len() == writers.len() && unseen.binary_search(reader).is_ok());
        let end = both.map_or_else(|| self.add_junction(), |(reader, _)| *reader);
        unseen.into_iter().for_each(|writer| self.add(end, writer, Dependency::ReadWrite(key)));
        for (reader, read) in &list.reads {
            if let Some(writer) = writers[..read.len()].last() {
                self.add(*writer, *reader, Dependency::WriteRead(key));
            }
            self.add(*reader, writers.get(read.len()).copied().unwrap_or(end), Dependency::ReadWrite(key));
        }
    }

    /// Adds a chain of junctions, one for each answer.
    fn add_real_time(&mut self) {
        let history = self.history;
        let answer = |(number, transaction): (usize, &Transaction)| match transaction.ending {
            Ending::Committed(at) => Some((at, number)),
            Ending::Failed | Ending::Unknown => None,
        };
        let mut answers: Vec<(u64, usize)> = history.iter().enumerate().filter_map(answer).collect();
        answers.sort_unstable();
        let first = self.edges.len();
        for (_, number) in &answers {
            let junction = self.add_junction();
            self.add(*number, junction, Dependency::RealTime);
            self.add(first.max(junction - 1), junction, Dependency::RealTime);
        }
        for (number, transaction) in history.iter().enumerate() {
            if let Some(last) = answers.partition_point(|(at, _)| *at < transaction.begun).checked_sub(1) {
                self.add(first + last, number, Dependency::RealTime);
            }
        }
    }

    /// Searches depth first, without recursion, for an edge back into the current path.
    fn node_on_cycle(&self) -> Option<usize> {
        let mut followed = vec![0; self.edges.len()];
        let mut is_on_path = vec![false; self.edges.len()];
        for root in 0..self.history.len() {
            let mut path = vec![root];
            while let Some(&node) = path.last() {
                let edge = self.edges[node].get(followed[node]);
                is_on_path[node] = edge.is_some();
                match edge {
                    Some((next, _)) if is_on_path[*next] => return Some(*next),
                    Some((next, _)) => {
                        followed[node] += 1;
                        path.push(*next);
                    }
                    None => path.truncate(path.len() - 1),
                }
            }
        }
        None
    }

    /// Describes the cycle through `start` that has the fewest transactions.
    fn describe_cycle(&self, start: usize) -> String {
        let mut sources = vec![None; self.edges.len()];
        let mut queue = VecDeque::from([start]);
        while sources[start].is_none() {
            let node = queue.pop_front().expect("the node is on a cycle");
            for &(next, dependency) in &self.edges[node] {
                if sources[next].is_none() {
                    sources[next] = Some((node, dependency));
                    if next < self.history.len() { queue.push_back(next) } else { queue.push_front(next) }
                }
            }
        }
        let (mut steps, mut node) = (Vec::new(), start);
        while let Some((source, dependency)) = sources[node].take() {
            steps.extend((source < self.history.len()).then_some((source, dependency)));
            node = source;
        }
        let (mut names, mut lines) = (String::new(), String::new());
        for (number, dependency) in steps.iter().rev() {
            let reason = match dependency {
                Dependency::WriteWrite(key) => format!("write-write of key {key}"),
                Dependency::WriteRead(key) => format!("write-read of key {key}"),
                Dependency::ReadWrite(key) => format!("read-write of key {key}"),
                Dependency::RealTime => "real time".to_owned(),
                Dependency::Connection => "connection".to_owned(),
            };
            names.push_str(&format!("T{number} -({reason})-> "));
            lines.push_str(&format!("\n  {}", describe(self.history, *number)));
        }
        let (first, _) = steps.last().expect("junctions alone form no cycle");
        format!("cycle: {names}T{first}{lines}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(key: u32, value: u64) -> Access {
        Access::Append { key, value }
    }

    fn read(key: u32, list: &[u64]) -> Access {
        Access::Read { key, list: list.to_vec() }
    }

    fn during(begun: u64, answered: u64, accesses: &[Access]) -> Transaction {
        Transaction { begun, ending: Ending::Committed(answered), accesses: accesses.to_vec() }
    }

    /// Returns a committed transaction that is concurrent with all others.
    fn any(accesses: &[Access]) -> Transaction {
        during(0, 100, accesses)
    }

    fn ending(ending: Ending, accesses: &[Access]) -> Transaction {
        Transaction { ending, ..any(accesses) }
    }

    #[track_caller]
    fn fails(history: &[Transaction], start: &str) {
        let error = check(history).expect_err(start);
        assert!(error.starts_with(start), "{error}");
    }

    #[test]
    fn long_serial_history_passes() {
        let mut lists = BTreeMap::<u32, Vec<u64>>::new();
        let history = (0..50_000_u32).map(|number| {
            let (time, key, other) = (u64::from(number), number / 20 + number % 3, number / 20 + number % 2);
            let before = read(key, lists.entry(key).or_default());
            lists.entry(other).or_default().push(time);
            during(time, time + time % 4, &[before, append(other, time), read(other, &lists[&other])])
        });
        let mut history: Vec<Transaction> = history.collect();
        history.reverse();
        assert_eq!(check(&history), Ok(()));
    }

    #[test]
    fn unknown_outcome_may_be_late_or_absent() {
        let open = ending(Ending::Unknown, &[append(1, 1), read(1, &[]), append(2, 2)]);
        let mut history = vec![open, during(200, 210, &[read(1, &[]), read(2, &[])])];
        assert_eq!(check(&history), Ok(()));
        history.push(during(220, 230, &[read(1, &[1])]));
        assert_eq!(check(&history), Ok(()));
        history.push(during(240, 250, &[read(2, &[])]));
        fails(
            &history,
            "cycle: T0 -(write-read of key 1)-> T2 -(real time)-> T3 -(read-write of key 2)-> T0",
        );
    }

    #[test]
    fn wrong_values_fail() {
        let writer = any(&[append(1, 1)]);
        let reads = [any(&[read(1, &[1, 2])]), any(&[read(1, &[2])])];
        fails(&[&[writer.clone(), any(&[append(1, 2)])], &reads[..]].concat(), "no prefix");
        fails(&[writer.clone(), any(&[read(1, &[1, 1])])], "duplicate");
        fails(&[writer.clone(), any(&[read(2, &[1])])], "unknown value");
        fails(&[ending(Ending::Failed, &[append(1, 1)]), any(&[read(1, &[1])])], "value of a failed");
        fails(&[writer.clone(), during(101, 102, &[read(1, &[])])], "lost append");
        assert_eq!(check(&[writer.clone(), during(100, 102, &[read(1, &[])])]), Ok(()));
        fails(&[writer.clone(), writer], "invalid history");
    }

    #[test]
    fn internal_inconsistencies_fail() {
        fails(&[any(&[append(1, 1), read(1, &[])])], "internal");
        fails(&[any(&[read(1, &[1]), append(1, 1)])], "internal");
        fails(&[any(&[read(1, &[]), read(1, &[1])]), any(&[append(1, 1)])], "internal");
        fails(&[any(&[append(1, 1), append(1, 2)]), any(&[read(1, &[2, 1])])], "internal");
        fails(&[any(&[append(1, 1), append(1, 2)]), any(&[read(1, &[2])])], "internal");
    }

    #[test]
    fn each_dependency_closes_a_cycle() {
        let both = any(&[append(1, 1), append(2, 1)]);
        let crossed =
            [both.clone(), any(&[append(1, 2), append(2, 2)]), any(&[read(1, &[1, 2]), read(2, &[2, 1])])];
        fails(&crossed, "cycle: T0 -(write-write of key 1)-> T1 -(write-write of key 2)-> T0");
        let circular = [any(&[append(1, 1), read(2, &[2])]), any(&[append(2, 2), read(1, &[1])])];
        fails(&circular, "cycle: T0 -(write-read of key 1)-> T1 -(write-read of key 2)-> T0");
        let torn = [both, any(&[read(1, &[1]), read(2, &[])])];
        fails(&torn, "cycle: T0 -(write-read of key 1)-> T1 -(read-write of key 2)-> T0");
        let skew = [any(&[read(1, &[]), append(2, 1)]), any(&[read(2, &[]), append(1, 2)])];
        fails(&skew, "cycle: T0 -(read-write of key 1)-> T1 -(read-write of key 2)-> T0");
        let stale = [
            during(0, 1, &[append(1, 1)]),
            during(3, 4, &[read(1, &[])]),
            any(&[read(1, &[1])]),
            during(0, 2, &[]),
        ];
        fails(&stale, "cycle: T0 -(real time)-> T1 -(read-write of key 1)-> T0");
    }

    #[test]
    fn connection_keeps_its_order() {
        let history = [any(&[append(1, 1)]), any(&[append(2, 2)]), any(&[read(1, &[]), read(2, &[2])])];
        assert_eq!(check_in_order(&history, &[(1, 0)]), Ok(()));
        assert!(check_in_order(&history, &[(0, 1)]).unwrap_err().starts_with("cycle: T0 -(connection)-> T1"));
    }

    #[test]
    fn lost_update_fails_without_a_later_read() {
        let update = |value| any(&[read(1, &[]), append(1, value)]);
        assert_eq!(check(&[update(1), any(&[append(1, 2)]), any(&[read(1, &[])])]), Ok(()));
        fails(&[update(1), update(2)], "cycle: T0 -(read-write of key 1)-> T1 -(read-write of key 1)-> T0");
    }
}
