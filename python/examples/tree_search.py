"""A beam search over the decisions of a running program that has no support for searching or backtracking.

farfork template build py --rootfs python --ram 192MiB --main 'python3 /usr/lib/farfork/main.py'
python3 tree_search.py
"""

import farfork

# Python cannot copy a running generator. A branch copies it along with the rest of the machine.
PROGRAM = """
def pack(room=10):
    worth = 0
    for weight, value in [(6, 30), (3, 14), (4, 16), (2, 9), (5, 26)]:
        if (yield worth) and weight <= room:
            room, worth = room - weight, worth + value
    yield worth

packing = pack()
next(packing)
"""
DECISIONS = 5
WIDTH = 16

beam = farfork.Client().fork("py", lifetime=600)
beam[0].eval(PROGRAM)
for _ in range(DECISIONS):
    with beam:
        children = farfork.Machines(child for one in beam for child in one.branch(vary={"take": [True, False]}, lifetime=600))
    worth = dict(children.map(lambda child: (child, child.eval(f"packing.send({child.varied['take']})"))))
    beam = children.keep(*sorted(worth, key=worth.__getitem__)[-WIDTH:])

with beam.keep_best(worth.__getitem__) as best:
    print("worth", worth[best], "by taking", [step.varied["take"] for step in best.lineage()[1:]])
