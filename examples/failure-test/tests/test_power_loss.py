import subprocess

CURL = "curl --fail --silent --noproxy * --max-time 5 --retry 100 --retry-delay 1 --retry-all-errors".split()


def test_shop_survives_the_loss_of_its_machine(podium):
    get = [*CURL, "http://" + podium("local", "forward", "0:30080")]
    before = subprocess.check_output(get, text=True).strip()
    podium("local", "fault", "power-off", before)
    assert subprocess.check_output(get, text=True).strip() != before
