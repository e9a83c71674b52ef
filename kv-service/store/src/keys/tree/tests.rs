use std::collections::BTreeMap;
use std::ops::RangeBounds;

use raft_core::rng::Rng;

use super::*;

/// The revision of each key.
type Model = BTreeMap<Vec<u8>, u64>;

/// Returns a key that shares a prefix with many others. The bytes 0 and 255 are frequent, because they are edge cases:
/// `Slots` pads short keys with 0 and marks unused slots with 255.
fn random_key(rng: &mut Rng) -> Vec<u8> {
    let prefixes: [&[u8]; 4] = [b"", b"a", b"/registry/pods/a-namespace-with-a-long-name/", &[255; 5]];
    let mut key = prefixes[rng.below(4) as usize].to_vec();
    key.extend((0..rng.below(8)).map(|_| [0, 1, b'a', 255][rng.below(4) as usize]));
    key
}

/// Checks the invariants of a node. Returns its depth and its keys.
fn check_node(node: &Node) -> (usize, Vec<&[u8]>) {
    assert!(node.width() < WIDTH);
    let children = match node {
        Node::Leaf(versions) => return (1, versions.iter().map(Version::key).collect()),
        Node::Branch(children) => children,
    };
    let (mut depths, mut all) = (Vec::new(), Vec::new());
    for child in children.iter() {
        let (depth, keys) = check_node(&child.node);
        assert_eq!(child.len, keys.len());
        assert!(all.last() < Some(&child.key()) && child.key() <= keys[0]);
        depths.push(depth);
        all.extend(keys);
    }
    assert!(depths.iter().all(|depth| *depth == depths[0]));
    (depths[0] + 1, all)
}

fn assert_matches_model(tree: &Tree, model: &Model, rng: &mut Rng) {
    assert!(check_node(&tree.root).1.into_iter().eq(model.keys()));
    assert_eq!(tree.len(), model.len());
    for _ in 0..10 {
        let ends = [random_key(rng), random_key(rng)];
        assert_eq!(tree.get(&ends[0]).map(Version::revision), model.get(&ends[0]).copied());
        assert!(tree.prefetch(&[&ends[0], &ends[1]]).len() <= 2);
        let bounds: Bounds<'_> = ends
            .each_ref()
            .map(|key| {
                [Bound::Included(&key[..]), Bound::Excluded(key), Bound::Unbounded][rng.below(3) as usize]
            })
            .into();
        let inside = model.iter().filter(|(key, _)| RangeBounds::<[u8]>::contains(&bounds, &key[..]));
        let expected: Vec<_> = inside.map(|(_, revision)| *revision).collect();
        assert_eq!(tree.range(bounds).map(Version::revision).collect::<Vec<_>>(), expected);
        assert_eq!(tree.count(bounds), expected.len());
    }
}

#[test]
#[ignore = "slow"]
fn a_tree_and_its_clones_behave_like_sorted_maps() {
    for seed in 0..5 {
        let (mut rng, mut tree, mut model) = (Rng::new(seed), Tree::default(), Model::new());
        let mut clones = Vec::new();
        for revision in 1.. {
            let target = random_key(&mut rng);
            let (grows, choice) = (revision < 15_000, rng.below(10));
            let (found, expected) = if choice < if grows { 8 } else { 2 } {
                let (old, _) =
                    tree.set(&target, |_| Version::tombstone(&target, revision, crate::keys::Stamp::UNKNOWN));
                (old, model.insert(target, revision))
            } else {
                let next = model.range(target.clone()..).chain(&model).next().filter(|_| choice < 9);
                let key = next.map_or(target, |(key, _)| key.clone());
                (tree.remove(&key), model.remove(&key))
            };
            assert_eq!(found.as_ref().map(Version::revision), expected, "seed {seed}");
            if revision % 500 == 0 || model.is_empty() {
                clones.push((tree.clone(), model.clone()));
            }
            if model.is_empty() && !grows {
                break;
            }
        }
        assert!(clones.iter().any(|(tree, _)| check_node(&tree.root).0 >= 3), "branches must split, too");
        clones.iter().for_each(|(tree, model)| assert_matches_model(tree, model, &mut rng));
    }
}

#[test]
fn a_tree_merges_its_nodes_when_most_keys_are_removed() {
    let mut tree = Tree::default();
    for key in (0..20_000_u32).rev().map(u32::to_be_bytes) {
        tree.set(&key, |_| Version::tombstone(&key, 1, crate::keys::Stamp::UNKNOWN));
    }
    assert_eq!(check_node(&tree.root).0, 4);
    for key in (0..20_000_u32).filter(|key| key % 200 != 0) {
        tree.remove(&key.to_be_bytes()).unwrap();
    }
    assert_eq!(check_node(&tree.root).0, 2);
}

fn count_leaves(node: &Node) -> usize {
    match node {
        Node::Leaf(_) => 1,
        Node::Branch(children) => children.iter().map(|child| count_leaves(&child.node)).sum(),
    }
}

#[test]
fn ascending_keys_fill_the_nodes() {
    let mut tree = Tree::default();
    for key in (0..21_000_u32).map(u32::to_be_bytes) {
        tree.set(&key, |_| Version::tombstone(&key, 1, crate::keys::Stamp::UNKNOWN));
    }
    assert_eq!((check_node(&tree.root).0, count_leaves(&tree.root)), (3, 21_000 / TARGET_WIDTH));
}

#[test]
fn prefetch_finds_keys_that_share_a_long_prefix() {
    let key = |number: u64| format!("key/{number:08}").into_bytes();
    let mut tree = Tree::default();
    for number in 0..5000 {
        tree.set(&key(number), |_| Version::tombstone(&key(number), number, crate::keys::Stamp::UNKNOWN));
    }
    // A node caches the four bytes of each key that follow the prefix common to its keys. Adding "a" empties the root's
    // prefix, so the root caches "key/" for all other keys and has to compare them in full.
    tree.set(b"a", |_| Version::tombstone(b"a", 0, crate::keys::Stamp::UNKNOWN));
    let numbers = [100, 4999, 117, 117, 2048];
    let found = tree.prefetch(&numbers.map(key).each_ref().map(Vec::as_slice));
    assert_eq!(found.into_iter().map(Version::revision).collect::<Vec<_>>(), numbers);
}

#[test]
#[ignore = "slow"]
fn bulk_changes_have_the_same_result_as_single_ones() {
    let (mut rng, mut tree, mut model) = (Rng::new(1), Tree::default(), Model::new());
    for revision in 1..150 {
        let before = (tree.clone(), model.clone());
        let count = [0, 3, 100, 3000][rng.below(4) as usize];
        let mut keys: Model = (0..count).map(|_| (random_key(&mut rng), revision)).collect();
        let (start, end) = (random_key(&mut rng), random_key(&mut rng));
        match rng.below(9) {
            0..4 => {
                keys.retain(|key, _| !model.contains_key(key));
                tree.insert_sorted(
                    keys.keys()
                        .map(|key| Version::tombstone(key, revision, crate::keys::Stamp::UNKNOWN))
                        .collect(),
                );
                model.extend(keys);
            }
            4 | 5 => {
                keys.extend(model.range(start..).take(count).map(|(key, _)| (key.clone(), 0)));
                let removed = tree.remove_sorted(&keys.keys().map(Vec::as_slice).collect::<Vec<_>>());
                assert!(
                    removed.iter().map(Version::revision).eq(keys.keys().filter_map(|key| model.remove(key)))
                );
            }
            6 | 7 => {
                tree.remove_range((Bound::Included(&start), Bound::Excluded(&end)));
                model.retain(|key, _| !(&start..&end).contains(&key));
            }
            _ => {
                keys.keys().for_each(|key| {
                    _ = tree.set(key, |_| Version::tombstone(key, revision, crate::keys::Stamp::UNKNOWN))
                });
                model.extend(keys);
            }
        }
        assert_matches_model(&tree, &model, &mut rng);
        assert!(check_node(&before.0.root).1.into_iter().eq(before.1.keys()));
    }
}
