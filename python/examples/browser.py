"""Opens a page once in Chromium, then branches into ten machines that each click a different button on the loaded page.

mmdebstrap --variant=minbase --include=chromium,python3-websocket bookworm browser.tar
farfork template build browser --rootfs browser.tar --ram 1GiB \\
    --main 'python3 /usr/lib/farfork/main.py json websocket urllib.request'
python3 browser.py
"""

import farfork

PAGE = "<script>visit = Math.random(); cart = []</script>" + "".join(
    f"<button id=item{number} onclick='cart.push({number})'>buy</button>" for number in range(10)
)
# Chromium's own sandbox is not needed: the machine is the sandbox, and has no network.
CHROMIUM = "chromium --headless --no-sandbox --disable-gpu --disable-background-networking --remote-debugging-port=9222"
DRIVER = """
import time

def js(code):
    page.send(json.dumps({"id": 1, "method": "Runtime.evaluate", "params": {"expression": code, "returnByValue": True}}))
    return json.loads(page.recv())["result"]["result"].get("value")

while True:
    try:
        (tab,) = [tab for tab in json.load(urllib.request.urlopen("http://127.0.0.1:9222/json")) if tab["type"] == "page"]
        page = websocket.create_connection(tab["webSocketDebuggerUrl"], suppress_origin=True)
        if js("!!window.item9"):
            break
    except (OSError, ValueError, KeyError):
        pass
    time.sleep(1)
"""

with farfork.Client().fork("browser", lifetime=1200) as (parent,):
    parent.write("/tmp/shop.html", PAGE)
    parent.start(f"{CHROMIUM} file:///tmp/shop.html")
    parent.eval(DRIVER, timeout=900)
    with parent.branch(vary={"item": range(10)}, lifetime=600) as children:
        for visit, cart in children.map(lambda child: child.eval(f"js('item{child.varied['item']}.click(); [visit, cart]')")):
            print("visit", visit, "has", cart)
