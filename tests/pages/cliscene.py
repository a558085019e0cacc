"""The scene for the CLI reference."""

from __future__ import annotations

from tests.pages.player import Scene
from tests.support.local_cluster import ROOT

DEMO = "name: demo\nservices: {web: {image: 'nginx:1.27'}}\n"
SHOP = "name: shop\nservices: {web: {image: 'nginx:1.27'}}\nvolumes: {data: }\n"
UP = "skep local up --plane kernel --engine docker"

SCENE = Scene(
    files={
        **{
            f"examples-{name}": (ROOT / "examples" / name).read_text()
            for name in ("timecheck.yaml", "web.py")
        },
        "demo.yaml": DEMO,
        "shop.yaml": SHOP,
        "data": "some data",
    },
    first="""
        mkdir examples
        for each in examples-*; do mv $each examples/${each#examples-}; done
    """,
    before={
        "skep plan -f shop.yaml": f"""
            skep node setup
            {UP}
            skep up -f demo.yaml
            skep up -f shop.yaml
        """,
        "skep rollback -p shop": r"""
            sed -i 's/nginx:1.27/nginx:1.29/' shop.yaml
            skep up -f shop.yaml
        """,
        "skep stack rm --volumes shop": "skep up -f shop.yaml",
        "skep service create --name shop *": """
            skep network create front
            skep network create back
            skep network create more
        """,
        "skep exec -p demo web sh": "skep service create --name web nginx:1.27",
        "skep local up --managers *": "skep local down",
        "skep context import anna.skep": """
            skep local down
            skep local down --name lab
            skep local up
            skep user create anna --role deployer --stack 'shop*'
        """,
    },
)
