package fair

import "math/bits"

// levels is an AVL tree of the tenants of one window, ordered by level. A tenant's level is the
// fraction credits/weight. Each node stores the sums over its subtree, so updates and prefix sums
// take time logarithmic in the number of tenants.
//
// Tenants with equal levels are ordered by node ID. The IDs and the shape of the tree depend on the
// history of operations, but the sums that the methods return do not.
type levels struct {
	// nodes is indexed by node ID. ID 0 means no node.
	nodes []node
	root  int32
	// free is the head of the list of unused node IDs, which is linked through node.left.
	free int32
	// preview is not nil in a copy that shares nodes with the real tree; see previewCopy.
	preview *pendingMove
}

// A pendingMove holds the tenant that was removed from a preview, and the one that was inserted. A
// tenant with a weight of 0 stands for none.
type pendingMove struct{ removed, inserted sums }

// previewCopy returns a copy of the tree in constant time. The copy allows one remove and one
// insert, which leave the real tree unchanged, and is valid until the real tree changes.
func (l *levels) previewCopy() levels {
	return levels{nodes: l.nodes, root: l.root, preview: new(pendingMove)}
}

// applyTo corrects s, the sums over those tenants of the real tree for which counts is true.
func (m *pendingMove) applyTo(s sums, counts func(tenant sums) bool) sums {
	if counts(m.inserted) {
		s = sums{s.weight + m.inserted.weight, s.credits + m.inserted.credits}
	}
	if counts(m.removed) {
		s = s.minus(m.removed)
	}
	return s
}

// A node is one tenant in a levels tree. left and right are the node IDs of its children.
type node struct {
	credits, weight uint64 // weight > 0
	// sum covers the node and its whole subtree.
	sum         sums
	left, right int32
	height      int32
}

// sums holds the total weight and the total credits of a set of tenants.
type sums struct{ weight, credits uint64 }

func (s sums) minus(t sums) sums { return sums{s.weight - t.weight, s.credits - t.credits} }

// total returns the sums over all tenants.
func (l *levels) total() (s sums) {
	if l.root != 0 {
		s = l.nodes[l.root].sum
	}
	if l.preview != nil {
		return l.preview.applyTo(s, func(sums) bool { return true })
	}
	return s
}

// below returns the sums over the tenants whose level is less than credits/weight.
func (l *levels) below(credits, weight uint64) (s sums) {
	for n := l.root; n != 0; {
		x := &l.nodes[n]
		if !less(x.credits, x.weight, credits, weight) {
			n = x.left
			continue
		}
		left := &l.nodes[x.left].sum
		s.weight += x.weight + left.weight
		s.credits += x.credits + left.credits
		n = x.right
	}
	if l.preview != nil {
		return l.preview.applyTo(s, func(x sums) bool { return less(x.credits, x.weight, credits, weight) })
	}
	return s
}

// less reports whether a/b < c/d.
func less(a, b, c, d uint64) bool {
	xh, xl := bits.Mul64(a, d)
	yh, yl := bits.Mul64(c, b)
	return xh < yh || (xh == yh && xl < yl)
}

// clear removes all tenants. It keeps the allocated memory unless most of it was unused.
func (l *levels) clear() {
	if cap(l.nodes) > 4*len(l.nodes) || l.preview != nil {
		l.nodes = nil
	}
	*l = levels{nodes: l.nodes[:0]}
}

// insert adds a tenant and returns its node ID.
func (l *levels) insert(credits, weight uint64) int32 {
	if l.preview != nil {
		l.preview.inserted = sums{weight, credits}
		return 0
	}
	if len(l.nodes) == 0 {
		l.nodes = append(l.nodes, node{})
	}
	id := l.free
	if id != 0 {
		l.free = l.nodes[id].left
	} else {
		id = int32(len(l.nodes))
		l.nodes = append(l.nodes, node{})
	}
	l.put(id, credits, weight)
	return id
}

// remove removes a tenant. Its node ID may be reused.
func (l *levels) remove(id int32) {
	if l.preview != nil {
		l.preview.removed = sums{l.nodes[id].weight, l.nodes[id].credits}
		return
	}
	l.root = l.removeAt(l.root, id)
	l.nodes[id] = node{left: l.free}
	l.free = id
}

// move changes a tenant's level to credits/weight.
func (l *levels) move(id int32, credits, weight uint64) {
	l.root = l.removeAt(l.root, id)
	l.put(id, credits, weight)
}

// put initializes the node id, which must not be in the tree, and inserts it.
func (l *levels) put(id int32, credits, weight uint64) {
	l.nodes[id] = node{credits: credits, weight: weight, sum: sums{weight, credits}, height: 1}
	l.root = l.insertAt(l.root, id)
}

// before reports whether node a sorts before node b: by level, and then by ID.
func (l *levels) before(a, b int32) bool {
	x, y := &l.nodes[a], &l.nodes[b]
	if less(x.credits, x.weight, y.credits, y.weight) {
		return true
	}
	return a < b && !less(y.credits, y.weight, x.credits, x.weight)
}

// insertAt adds node id to the subtree rooted at n and returns the subtree's new root.
func (l *levels) insertAt(n, id int32) int32 {
	if n == 0 {
		return id
	}
	if x := &l.nodes[n]; l.before(id, n) {
		x.left = l.insertAt(x.left, id)
	} else {
		x.right = l.insertAt(x.right, id)
	}
	return l.balance(n)
}

// removeAt removes node id from the subtree rooted at n and returns the subtree's new root.
func (l *levels) removeAt(n, id int32) int32 {
	x := &l.nodes[n]
	switch {
	case n == id && x.left == 0:
		return x.right
	case n == id && x.right == 0:
		return x.left
	case n == id:
		next, right := l.removeFirst(x.right)
		l.nodes[next].left, l.nodes[next].right = x.left, right
		return l.balance(next)
	case l.before(id, n):
		x.left = l.removeAt(x.left, id)
	default:
		x.right = l.removeAt(x.right, id)
	}
	return l.balance(n)
}

// removeFirst removes the leftmost node from the subtree rooted at n. It returns that node and the
// root of the remaining subtree.
func (l *levels) removeFirst(n int32) (first, rest int32) {
	x := &l.nodes[n]
	if x.left == 0 {
		return n, x.right
	}
	first, x.left = l.removeFirst(x.left)
	return first, l.balance(n)
}

// balance recomputes the sums of n and restores the AVL invariant, that the heights of its two
// subtrees differ by at most 1, after one of those heights has changed by 1. It returns the
// subtree's new root.
func (l *levels) balance(n int32) int32 {
	x := &l.nodes[n]
	switch lean := l.nodes[x.left].height - l.nodes[x.right].height; {
	case lean > 1:
		if y := &l.nodes[x.left]; l.nodes[y.left].height < l.nodes[y.right].height {
			x.left = l.rotateLeft(x.left)
		}
		return l.rotateRight(n)
	case lean < -1:
		if y := &l.nodes[x.right]; l.nodes[y.right].height < l.nodes[y.left].height {
			x.right = l.rotateRight(x.right)
		}
		return l.rotateLeft(n)
	}
	l.recompute(n)
	return n
}

// rotateRight makes the left child of n the root of the subtree, and returns that child.
func (l *levels) rotateRight(n int32) int32 {
	up := l.nodes[n].left
	l.nodes[n].left, l.nodes[up].right = l.nodes[up].right, n
	l.recompute(n)
	l.recompute(up)
	return up
}

// rotateLeft makes the right child of n the root of the subtree, and returns that child.
func (l *levels) rotateLeft(n int32) int32 {
	up := l.nodes[n].right
	l.nodes[n].right, l.nodes[up].left = l.nodes[up].left, n
	l.recompute(n)
	l.recompute(up)
	return up
}

// recompute derives the sums and the height of n from those of its children.
func (l *levels) recompute(n int32) {
	x := &l.nodes[n]
	a, b := &l.nodes[x.left], &l.nodes[x.right]
	x.sum = sums{x.weight + a.sum.weight + b.sum.weight, x.credits + a.sum.credits + b.sum.credits}
	x.height = 1 + max(a.height, b.height)
}
