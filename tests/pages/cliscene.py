"""Scenes for the CLI references for users and for operators."""

from __future__ import annotations

from tests.pages.player import Scene
from tests.pages.shell import KeyInput
from tests.support.local_cluster import ROOT
from tests.support.testmachines import HOST_ADDRESS, LOGIN, PRIVATE_PORT

DEMO = "name: demo\nservices: {web: {image: 'nginx:1.27'}}\n"
SHOP = "name: shop\nservices: {web: {image: 'nginx:1.27'}}\nvolumes: {data: }\n"
UP = "skep local up --plane kernel --engine docker"
RELEASE = "skep service update demo_web --update-strategy canary --canary-share 50 --env-add"
PASSPHRASE = KeyInput("assphrase", "correct horse\n")

USER = Scene(
    files={
        **{
            f"examples-{name}": (ROOT / "examples" / name).read_text()
            for name in ("timecheck.yaml", "web.py")
        },
        "demo.yaml": DEMO,
        "shop.yaml": SHOP,
        "blog.yaml": SHOP.replace("shop", "blog"),
        "app.conf": "colour: green",
        "data": "some data",
        "token": LOGIN["ci"],
    },
    first="""
        mkdir examples
        for each in examples-*; do mv $each examples/${each#examples-}; done
    """,
    names={"registry.example.com:5000": f"{HOST_ADDRESS}:{PRIVATE_PORT}", "-u me": "-u ci"},
    before={
        "skep deploy": f"""
            skep node setup
            {UP}
            skep deploy -c demo.yaml
            mv blog.yaml compose.yaml
        """,
        "skep rollback -p shop": r"""
            sed -i 's/nginx:1.27/nginx:1.29/' shop.yaml
            skep deploy -c shop.yaml
        """,
        "skep service approve *": f"{RELEASE} VERSION=2",
        "skep restart *": "skep service update demo_web --update-strategy rolling",
        "skep stack rm --volumes shop": "skep deploy -c shop.yaml",
        "skep service create --name shop *": """
            skep network create front
            skep network create back
            skep network create more
        """,
        "skep service update shop --mount-add *": """
            printf 1 | skep secret create old -
            printf 2 | skep secret create new -
            skep service update shop --secret-add old
        """,
        "skep exec -p demo web sh": "skep service create --name web nginx:1.27",
        "skep exec -u *": """
            skep exec service/web.1 -- sh -c 'printf "#!/bin/sh" >/srv/report; chmod +x /srv/report'
        """,
        "skep network create front*": """
            skep service rm shop
            skep service wait web
            skep network rm front back more
        """,
        "skep network doctor *": "skep service create --name hello nginx:1.27",
        "skep image push *": "docker tag nginx:1.27 shop-web:latest",
        "skep volume export *": """
            skep service create --name files --mount source=media,target=/media nginx:1.27
        """,
        "skep volume rm data": "skep volume create data",
        "skep volume create *": """
            skep service rm files
            skep volume rm --force media
        """,
    },
    codes={"skep network doctor": 0},
)
OPERATOR = Scene(
    before={
        "skep node ls": """
            skep local down
            skep local down --name lab
            skep local up
        """,
        "skep node rm w2": """
            skep local stop --force w2
            until skep node ls | grep -q Down; do sleep 1; done
        """,
        "skep context export anna": "rm anna.skep",
        "skep context rm lab": "skep context use default",
        "skep cluster restore skep.backup*": "skep local down",
        "skep cluster force-new *": "skep local stop --force m1 m2 m3",
    },
    inputs={
        "skep cluster restore *": (PASSPHRASE,),
        "skep cluster force-new *": (KeyInput("?", "y\n"),),
    },
)
