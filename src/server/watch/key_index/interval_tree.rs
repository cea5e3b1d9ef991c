//! An interval tree over bounded ranges, for point (stabbing) queries.

use std::{borrow::Borrow, cmp::Ordering, mem};

/// A half-open interval and its id.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Span<Point, Id> {
    pub(super) start: Point,
    pub(super) end: Point,
    pub(super) id: Id,
}

/// A set of spans.
///
/// An AVL tree ordered by start, where each node stores the maximum end in its subtree. A query
/// prunes spans that start after the point and subtrees that end at or before it. Apart from one
/// root-to-leaf path, every subtree visited contains a match, so k matches cost O((k + 1) log n).
/// An update costs O(log n). The height also bounds the recursion depth of the functions below.
#[derive(Debug)]
pub(super) struct Spans<Point, Id> {
    root: Branch<Point, Id>,
}

type Branch<Point, Id> = Option<Box<Node<Point, Id>>>;

/// Indexes into `Node::children`.
const BEFORE: usize = 0;
const AFTER: usize = 1;

#[derive(Debug)]
struct Node<Point, Id> {
    span: Span<Point, Id>,
    /// The maximum end in this subtree.
    reach: Point,
    /// Height of this subtree; 1 for a leaf.
    height: u8,
    branches: [Branch<Point, Id>; 2],
}

impl<Point, Id> Default for Spans<Point, Id> {
    fn default() -> Spans<Point, Id> {
        Spans { root: None }
    }
}

impl<Point: Clone + Ord, Id: Copy + Ord> Spans<Point, Id> {
    /// Returns whether the span is new.
    pub(super) fn add(&mut self, span: Span<Point, Id>) -> bool {
        add(&mut self.root, span)
    }

    /// Does nothing if the span is not in the set.
    pub(super) fn remove(&mut self, span: &Span<Point, Id>) {
        remove(&mut self.root, span);
    }

    /// Calls `visit` for each span that contains `point`.
    pub(super) fn each_match<Q>(&self, point: &Q, found: &mut impl FnMut(Id))
    where
        Point: Borrow<Q>,
        Q: Ord + ?Sized,
    {
        each_match(&self.root, point, found);
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.root.is_none()
    }
}

fn add<Point: Clone + Ord, Id: Ord>(branch: &mut Branch<Point, Id>, span: Span<Point, Id>) -> bool {
    let Some(node) = branch else {
        let (reach, branches) = (span.end.clone(), [None, None]);
        *branch = Some(Box::new(Node { span, reach, height: 1, branches }));
        return true;
    };
    let is_new = match span.cmp(&node.span) {
        Ordering::Less => add(&mut node.branches[BEFORE], span),
        Ordering::Equal => false,
        Ordering::Greater => add(&mut node.branches[AFTER], span),
    };
    if is_new {
        balance(node);
    }
    is_new
}

fn remove<Point: Clone + Ord, Id: Ord>(branch: &mut Branch<Point, Id>, span: &Span<Point, Id>) {
    let Some(node) = branch else { return };
    match span.cmp(&node.span) {
        Ordering::Less => remove(&mut node.branches[BEFORE], span),
        Ordering::Equal => match take_first(&mut node.branches[AFTER]) {
            Some(next) => node.span = next,
            None => {
                *branch = node.branches[BEFORE].take();
                return;
            }
        },
        Ordering::Greater => remove(&mut node.branches[AFTER], span),
    }
    balance(node);
}

fn take_first<Point: Clone + Ord, Id>(branch: &mut Branch<Point, Id>) -> Option<Span<Point, Id>> {
    let node = branch.as_mut()?;
    if let Some(first) = take_first(&mut node.branches[BEFORE]) {
        balance(node);
        return Some(first);
    }
    let Node { span, branches: [_, after], .. } = *branch.take()?;
    *branch = after;
    Some(span)
}

fn each_match<Point, Id, Q>(branch: &Branch<Point, Id>, point: &Q, found: &mut impl FnMut(Id))
where
    Point: Borrow<Q>,
    Id: Copy,
    Q: Ord + ?Sized,
{
    let Some(node) = branch else { return };
    if node.reach.borrow() <= point {
        return;
    }
    each_match(&node.branches[BEFORE], point, found);
    if node.span.start.borrow() <= point {
        if point < node.span.end.borrow() {
            found(node.span.id);
        }
        each_match(&node.branches[AFTER], point, found);
    }
}

/// Rebalances `node` after one insertion or removal below it. The heights of its children differ by
/// at most 2 before, and by at most 1 after.
fn balance<Point: Clone + Ord, Id>(node: &mut Box<Node<Point, Id>>) {
    for (high, low) in [(BEFORE, AFTER), (AFTER, BEFORE)] {
        if height(&node.branches[high]) > height(&node.branches[low]) + 1 {
            if let Some(child) = &mut node.branches[high]
                && height(&child.branches[low]) > height(&child.branches[high])
            {
                raise(child, low);
            }
            return raise(node, high);
        }
    }
    node.measure();
}

/// Rotates the child on `side` into the position of `node`.
fn raise<Point: Clone + Ord, Id>(node: &mut Box<Node<Point, Id>>, side: usize) {
    let Some(mut raised) = node.branches[side].take() else { return };
    node.branches[side] = raised.branches[1 - side].take();
    node.measure();
    mem::swap(node, &mut raised);
    node.branches[1 - side] = Some(raised);
    node.measure();
}

fn height<Point, Id>(branch: &Branch<Point, Id>) -> u8 {
    branch.as_ref().map_or(0, |node| node.height)
}

impl<Point: Clone + Ord, Id> Node<Point, Id> {
    /// Recomputes `height` and `max_end` from the children.
    fn measure(&mut self) {
        let [before, after] = &self.branches;
        self.height = 1 + height(before).max(height(after));
        let below = [before, after].into_iter().flatten().map(|node| &node.reach);
        self.reach = below.fold(&self.span.end, Ord::max).clone();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proptest::prelude::*;

    use super::*;

    thread_local! {
        static COMPARISONS: Cell<usize> = const { Cell::new(0) };
    }

    /// A point that counts comparisons.
    #[derive(Clone, Debug, PartialEq, Eq)]
    struct Counted(u32);

    impl Ord for Counted {
        fn cmp(&self, other: &Counted) -> Ordering {
            COMPARISONS.set(COMPARISONS.get() + 1);
            self.0.cmp(&other.0)
        }
    }

    impl PartialOrd for Counted {
        fn partial_cmp(&self, other: &Counted) -> Option<Ordering> {
            Some(self.cmp(other))
        }
    }

    fn span(start: u32, end: u32, id: u8) -> Span<Counted, u8> {
        Span { start: Counted(start), end: Counted(end), id }
    }

    /// Checks the invariants of a subtree and returns its height.
    fn check_node(branch: &Branch<Counted, u8>) -> u8 {
        let Some(node) = branch else { return 0 };
        let heights = node.branches.each_ref().map(check_node);
        assert!(heights[BEFORE].abs_diff(heights[AFTER]) < 2, "unbalanced: {node:?}");
        assert_eq!(node.height, 1 + heights[BEFORE].max(heights[AFTER]));
        let below = node.branches.iter().flatten().map(|node| node.reach.0);
        assert_eq!(node.reach.0, below.fold(node.span.end.0, u32::max));
        node.height
    }

    proptest! {
        #[test]
        fn it_finds_what_asking_every_span_finds_and_stays_in_balance(
            changes in prop::collection::vec((0u8..3, 0u32..20, 0u32..20, 0u8..3), 0..300),
        ) {
            let (mut spans, mut model) = (Spans::default(), Vec::new());
            for (kind, start, end, id) in changes {
                let span = span(start, end, id);
                model.retain(|other| *other != span);
                if kind > 0 {
                    spans.add(span.clone());
                    model.push(span);
                } else {
                    spans.remove(&span);
                }
                check_node(&spans.root);
            }
            for point in 0..20 {
                let mut found = Vec::new();
                spans.each_match(&Counted(point), &mut |id| found.push(id));
                let has_it = |span: &&Span<Counted, u8>| {
                    (span.start.0..span.end.0).contains(&point)
                };
                let mut expected: Vec<u8> =
                    model.iter().filter(has_it).map(|span| span.id).collect();
                found.sort_unstable();
                expected.sort_unstable();
                prop_assert_eq!(found, expected);
            }
        }
    }

    #[test]
    fn one_wide_span_over_many_narrow_ones_makes_neither_searches_nor_changes_slow() {
        const NARROW: u32 = 10_000;
        const COMPARISONS_MAX: usize = 200;
        let mut spans = Spans::default();
        for start in 0..NARROW {
            spans.add(span(start, start + 1, 0));
        }
        let wide = span(0, NARROW, 1);
        let check = |what: &mut dyn FnMut()| {
            COMPARISONS.set(0);
            what();
            assert!(COMPARISONS.get() < COMPARISONS_MAX, "{} comparisons", COMPARISONS.get());
        };
        check(&mut || assert!(spans.add(wide.clone())));
        for point in [0, 1, NARROW / 2, NARROW - 1] {
            let mut found = Vec::new();
            check(&mut || spans.each_match(&Counted(point), &mut |id| found.push(id)));
            found.sort_unstable();
            assert_eq!(found, [0, 1]);
        }
        check(&mut || spans.remove(&wide));
        check(&mut || spans.each_match(&Counted(NARROW), &mut |id| panic!("{id} matched")));
    }
}
