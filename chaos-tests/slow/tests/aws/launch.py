# Launches COUNT instances in ACCOUNT, and prints their credentials and those of the server, as JSON.
import urllib.request


def check_signatures_after(requests):
    url = os.environ["AWS_ENDPOINT_URL"] + "/moto-api/reset-auth"
    urllib.request.urlopen(urllib.request.Request(url, requests, {"Content-Type": "text/plain"}))


sts = client("sts")


def assume(account, role, session):
    arn = f"arn:aws:iam::{account}:role/{role}"
    keys = sts.assume_role(RoleArn=arn, RoleSessionName=session)["Credentials"]
    return [keys["AccessKeyId"], keys["SecretAccessKey"], keys["SessionToken"]]


def clients(account):
    names = ["aws_access_key_id", "aws_secret_access_key", "aws_session_token"]
    keys = dict(zip(names, assume(account, "setup", "setup")))
    return client("iam", **keys), client("ec2", **keys)


def create_role(iam, name, policy):
    trust = {"Effect": "Allow", "Principal": {"AWS": "*"}, "Action": "sts:AssumeRole"}
    trust = {"Version": "2012-10-17", "Statement": [trust]}
    iam.create_role(RoleName=name, AssumeRolePolicyDocument=json.dumps(trust))
    if policy:
        iam.put_role_policy(RoleName=name, PolicyName=name, PolicyDocument=policy)


check_signatures_after(b"1000000")
iam, ec2 = clients(ACCOUNT)
create_role(iam, "mintmark-describe", DESCRIBE_POLICY)
create_role(iam, "web", None)
iam.create_instance_profile(InstanceProfileName="web")
iam.add_role_to_instance_profile(InstanceProfileName="web", RoleName="web")
group = ec2.create_security_group(GroupName="frontend", Description="web")["GroupId"]


def launch():
    launched = ec2.run_instances(
        ImageId="ami-12c6146b",
        MinCount=1,
        MaxCount=1,
        SecurityGroupIds=[group],
        IamInstanceProfile={"Name": "web"},
        TagSpecifications=[{"ResourceType": "instance", "Tags": [{"Key": "app", "Value": "web"}]}],
    )
    return launched["Instances"][0]["InstanceId"]


# moto attaches the profile only to the first instance of a call.
ids = [launch() for _ in range(COUNT)]
# moto has no instance identity role, but issues a session for any ARN.
vms = [[id, assume(ACCOUNT, "aws:ec2-instance", id), assume(ACCOUNT, "web", id)] for id in ids]
server_role = "mintmark-describe"
if ACCOUNT != SERVER_ACCOUNT:
    server_role = "mintmark-server"
    create_role(clients(SERVER_ACCOUNT)[0], server_role, ASSUME_POLICY)
print(json.dumps([assume(SERVER_ACCOUNT, server_role, "ca"), vms]))
check_signatures_after(b"0")
