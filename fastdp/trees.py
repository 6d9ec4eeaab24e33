"""Stores flood trees in the eBPF map `trees`, in which a large one takes two entries. Sans-IO."""

from fastdp.codec import SHORT_ID_MASK
from fastdp.maps import KEY, TREE_CONTINUATION, TREE_HOPS, FloodTree, KernelMap


def adopt_trees(trees: KernelMap) -> dict[int, FloodTree]:
    """Return the previous router's trees by source, and delete all other entries."""
    entries = {KEY.unpack(key)[0]: FloodTree.unpack(value) for key in trees.list_keys() if (value := trees.get(key))}
    adopted = {source: entries.pop(source) for source in list(entries) if source <= SHORT_ID_MASK}
    for source, tree in adopted.items():
        if len(tree.hops) == TREE_HOPS and (rest := entries.pop(source | TREE_CONTINUATION, None)):
            adopted[source] = tree._replace(hops=tree.hops + rest.hops)
    # Earlier releases stored the trees of multicast groups under numbers that are no short ids.
    for number in entries:
        trees.delete(KEY.pack(number))
    return adopted


def replace_tree(trees: KernelMap, source: int, previous: FloodTree | None, tree: FloodTree | None) -> None:
    """Write or delete a tree. No next hop is in both entries meanwhile, so a flood may be lost, but is not copied."""
    continuation = KEY.pack(source | TREE_CONTINUATION)
    if previous is not None and len(previous.hops) > TREE_HOPS:
        trees.delete(continuation)
    if tree is None:
        trees.delete(KEY.pack(source))
        return
    trees.set(KEY.pack(source), FloodTree(tree.hops[:TREE_HOPS], tree.sleeve).pack())
    if rest := tree.hops[TREE_HOPS:]:
        trees.set(continuation, FloodTree(rest, tree.sleeve).pack())
